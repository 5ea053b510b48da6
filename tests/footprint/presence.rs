//! The bound on the memory of a presence entry.

#[path = "../../benches/memory/presence.rs"]
mod measured;

// Catches: a copy of the key, the metadata or the group's name per role, and queues that keep their peak
// size.
#[test]
fn an_entry_takes_at_most_300_bytes_beyond_its_key_and_metadata() {
    // The last case bounds the fixed cost of a group, with all three roles on one node.
    for (entries, per_group, limit) in [(5_000, 5_000, 300.0), (900, 30, 300.0), (300, 1, 2_400.0)] {
        let bytes = measured::bytes_per_entry(entries, per_group);
        println!("{bytes:.0} B per entry in groups of {per_group}");
        assert!(bytes <= limit, "{bytes} B per entry in groups of {per_group}");
    }
}
