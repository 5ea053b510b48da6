//! The rooms guide shows `examples/rooms/main.rs`, which the process tests and the real clients run.

#[test]
fn the_guide_shows_the_whole_example() {
    let guide = include_str!("../../../src/guide/rooms.md").replace("\r\n", "\n");
    let mut rest = include_str!("../../../examples/rooms/main.rs").replace("\r\n", "\n");
    for block in guide.split("```rust,ignore\n").skip(1) {
        let (code, _) = block.split_once("```").unwrap();
        assert!(rest.contains(code), "the example lacks:\n{code}");
        rest = rest.replacen(code, "", 1);
    }
    assert!(rest.lines().all(|line| line.is_empty() || line.starts_with("//!")), "the guide lacks:\n{rest}");
}
