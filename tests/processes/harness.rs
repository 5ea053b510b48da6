//! Tests of the process harness itself, with `cat` and `sh` as children.

use std::io::ErrorKind;
use std::os::unix::process::ExitStatusExt;
use std::process::Command;
use std::time::{Duration, Instant};

use crate::process::Process;

#[test]
fn lines_and_json_round_trip_until_the_input_closes() {
    let mut cat = Process::spawn("cat", &mut Command::new("cat")).unwrap();
    cat.send_json(&[1, 2]).unwrap();
    cat.send_line("not JSON").unwrap();
    cat.close_input();
    assert!(cat.wait().unwrap().success());
    assert_eq!(cat.recv_json::<Vec<u8>>().unwrap(), [1, 2]);
    assert_eq!(cat.recv_json::<Vec<u8>>().unwrap_err().kind(), ErrorKind::InvalidData);
    assert_eq!(cat.recv_line().unwrap_err().kind(), ErrorKind::UnexpectedEof);
    assert_eq!(cat.send_line("late").unwrap_err().kind(), ErrorKind::BrokenPipe);
    assert_eq!(cat.signal("TERM").unwrap_err().kind(), ErrorKind::NotFound);
}

#[test]
fn an_unterminated_last_line_is_discarded() {
    let shell = Process::spawn("sh", Command::new("sh").args(["-c", r"printf 'whole\npartial'"])).unwrap();
    assert_eq!(shell.recv_line().unwrap(), "whole");
    assert_eq!(shell.recv_line().unwrap_err().kind(), ErrorKind::UnexpectedEof);
}

#[test]
fn the_watchdog_ends_a_wait_and_a_signal_ends_the_child() {
    let cat = Process::spawn("cat", &mut Command::new("cat")).unwrap();
    let mut cat = cat.with_watchdog(Duration::from_millis(10));
    assert_eq!(cat.recv_line().unwrap_err().kind(), ErrorKind::TimedOut);
    assert_eq!(cat.wait().unwrap_err().kind(), ErrorKind::TimedOut);
    cat.signal("TERM").unwrap();
    assert_eq!(cat.with_watchdog(crate::process::WATCHDOG).wait().unwrap().signal(), Some(15));
}

#[test]
fn a_frozen_child_is_silent_and_can_be_thawed_or_killed() {
    let mut cat = Process::spawn("cat", &mut Command::new("cat")).unwrap();
    cat.freeze().unwrap();
    cat.send_line("hello").unwrap();
    let early = cat.recv_line_before(Instant::now() + Duration::from_millis(50));
    assert_eq!(early.unwrap_err().kind(), ErrorKind::TimedOut);
    cat.thaw().unwrap();
    assert_eq!(cat.recv_line().unwrap(), "hello");
    cat.freeze().unwrap();
    assert_eq!(cat.kill().unwrap().signal(), Some(9));
}
