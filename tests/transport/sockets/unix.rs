//! Runs the transport and the harness of the `own_transport` guide.

use std::process::Command;

include!("unix_transport.rs");
include!("unix_harness.rs");

#[test]
fn the_guide_and_the_readme_show_this_code() {
    let guide = include_str!("../../../src/guide/own_transport.md");
    let transport = include_str!("unix_transport.rs");
    assert!(guide.contains(transport), "the guide and unix_transport.rs differ");
    assert!(guide.contains(include_str!("unix_harness.rs")), "the guide and unix_harness.rs differ");
    let function = &transport[transport.find("fn unix_transport").unwrap()..];
    assert!(include_str!("../../../README.md").contains(function), "the README and unix_transport.rs differ");
}

#[test]
fn a_skipped_rule_shows_although_the_test_runner_captures_output() {
    let mut run = Command::new(std::env::current_exe().unwrap());
    run.args(["--exact", "sockets::unix::on_one_thread::duplicate_identity"])
        .env_remove("RUST_TEST_NOCAPTURE");
    let output = run.output().unwrap();
    assert!(String::from_utf8_lossy(&output.stdout).contains("1 passed"), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("duplicate_identity is skipped"), "{output:?}");
}
