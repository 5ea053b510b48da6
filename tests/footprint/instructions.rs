//! What one call costs in instructions, held against bounds: a seventh above what it was when they were last set, so that
//! a change is noticed and another compiler is not. Lower them when something has become cheaper.
//!
//! `cargo test --release --test footprint instructions -- --nocapture` prints the counts. Needs valgrind, and says so where it skips;
//! with `MUSTER_REQUIRE_ALL=1` a skip is a failure, but for that of a debug build, whose counts say nothing.

#[path = "../../benches/local/counted.rs"]
mod counted;

#[test]
fn a_call_takes_so_many_instructions() {
    // this program is the one that is counted, too
    if counted::counted() {
        return;
    }
    if cfg!(debug_assertions) {
        println!("instructions are not counted: this is a debug build");
        return;
    }
    if !counted::available() {
        return;
    }
    let counts = [
        ("router", "`router(group)`", 280.0),
        ("targets", "`targets(group)`, 3 holders", 1110.0),
        ("join", "join of a held group and leave", 4670.0),
        ("fan_out", "broadcast to a mailbox, read", 275.0),
    ]
    .map(|(case, what, most)| {
        let counted = counted::instructions(case, counted::CALLS);
        println!("instructions: {what}: {counted:.0}, {most} at most");
        (what, counted, most)
    });
    for (what, counted, most) in counts {
        assert!(counted <= most, "{what} takes {counted:.0} instructions, {most} at most");
    }
}
