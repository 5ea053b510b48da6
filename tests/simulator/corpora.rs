//! Runs the fuzz targets without a fuzzer, on their corpora and on seeded mutations of them. A debug build
//! runs a tenth of the mutations.
//!
//! `FUZZ_SEED` is the first seed, and `FUZZ_RUNS` multiplies the number of mutations.

#![allow(clippy::unwrap_used, clippy::panic, reason = "helpers of tests")]

#[path = "../fuzz/phoenix.rs"]
mod phoenix;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;

use muster_router::testing::fuzz;
use muster_router::testing::sim::Random;

fn env_number(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

/// Loads a target's corpus. The published package has no corpora, so a missing one yields one empty input.
fn corpus(target: &str) -> Vec<Vec<u8>> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fuzz/corpus").join(target);
    let Ok(entries) = std::fs::read_dir(&folder) else {
        assert!(std::env::var_os("MUSTER_REQUIRE_ALL").is_none(), "{folder:?} is missing");
        println!("{folder:?} is missing: using generated inputs only");
        return vec![Vec::new()];
    };
    let mut paths: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    paths.iter().map(|path| std::fs::read(path).unwrap()).collect()
}

/// Applies a few random mutations to a random corpus entry.
fn mutated(corpus: &[Vec<u8>], random: &mut Random) -> Vec<u8> {
    let mut input = corpus[random.below(corpus.len())].clone();
    for _ in 0..random.between(1, 4) {
        let at = random.below(input.len() + 1);
        // Draw half of the new bytes from the corpus; otherwise text inputs would rarely remain valid text.
        let model = &corpus[random.below(corpus.len())];
        let byte = match random.below(2 * model.len() + 1) {
            index if index < model.len() => model[index],
            _ => random.next() as u8,
        };
        match random.below(7) {
            0 => input.truncate(at),
            1 => input.insert(at, byte),
            2 if at < input.len() => input[at] = byte,
            3 if at < input.len() => input[at] ^= 1 << (byte & 7),
            4 if at < input.len() => drop(input.remove(at)),
            5 => input.splice(at..at, std::iter::repeat_n(byte, random.below(12))).for_each(drop),
            _ => {
                let other = &corpus[random.below(corpus.len())];
                input.extend(&other[random.below(other.len() + 1)..]);
            }
        }
    }
    input.truncate(512);
    input
}

/// Runs the corpus and the mutations, and checks that enough of each get past the target's first validation.
fn search(target: &str, mutations: u64, body: impl Fn(&[u8]) -> bool) {
    let corpus = corpus(target);
    let run = |what: &str, input: &[u8]| {
        catch_unwind(AssertUnwindSafe(|| body(input)))
            .unwrap_or_else(|_| panic!("{target}, {what}: {:?} ({input:?})", String::from_utf8_lossy(input)))
    };
    let accepted = corpus.iter().filter(|input| run("corpus", input)).count();
    assert!(
        accepted * 2 >= corpus.len() || corpus.len() < 2,
        "only {accepted} of {} corpus inputs of {target} were accepted",
        corpus.len()
    );
    let first = env_number("FUZZ_SEED").unwrap_or(1);
    let share = if cfg!(debug_assertions) { 10 } else { 1 };
    let mutations = mutations / share * env_number("FUZZ_RUNS").unwrap_or(1);
    let mutants = (first..first + mutations)
        .filter(|seed| run(&format!("seed {seed}"), &mutated(&corpus, &mut Random::new(*seed))))
        .count();
    println!(
        "{target}: {accepted} of {} corpus inputs and {mutants} of {mutations} mutations accepted",
        corpus.len()
    );
    assert!(
        mutants as u64 * 200 >= mutations || corpus.len() < 2,
        "too few mutations of {target} were accepted"
    );
}

/// Defines one test per target, named after it, with the number of mutations of a run.
macro_rules! targets {
    ($($(#[$only:meta])* $name:ident, $mutations:literal, $body:expr;)*) => {$(
        $(#[$only])*
        #[test]
        fn $name() {
            search(stringify!($name), $mutations, $body);
        }
    )*};
}

include!("../fuzz/targets.rs");

/// A failing target is reported together with its input.
#[test]
#[should_panic(expected = "wire, corpus: ")]
fn a_broken_target_is_reported() {
    search("wire", 100, |input| {
        assert!(input.len() < 3, "deliberate failure");
        true
    });
}
