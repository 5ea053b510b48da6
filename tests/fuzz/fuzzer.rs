//! Runs the target that `FUZZ_TARGET` names under libFuzzer. One binary serves all, so the library is linked once.

#![no_main]

mod phoenix;
mod socketio;
#[allow(dead_code, reason = "parts are used only by the adapter")]
#[path = "../../examples/socketio/src/wire.rs"]
mod wire;

use std::sync::LazyLock;

use muster_router::testing::fuzz;

/// The part of the adapter's error that `wire` uses.
enum Error {
    Encode(#[allow(dead_code, reason = "read only by the adapter")] String),
}

type Target = fn(&[u8]) -> bool;

/// This crate enables every feature of the library, so it ignores the conditions in the list.
macro_rules! targets {
    ($($(#[$only:meta])* $name:ident, $mutations:literal, $body:expr;)*) => {
        const TARGETS: &[(&str, Target)] = &[$((stringify!($name), $body)),*];
    };
}

include!("targets.rs");

static TARGET: LazyLock<Target> = LazyLock::new(|| {
    let wanted = std::env::var("FUZZ_TARGET").unwrap_or_default();
    let Some((_, target)) = TARGETS.iter().find(|(name, _)| *name == wanted) else {
        eprintln!("set FUZZ_TARGET to one of {:?}", TARGETS.iter().map(|(name, _)| name).collect::<Vec<_>>());
        std::process::exit(2);
    };
    *target
});

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    TARGET(input);
});
