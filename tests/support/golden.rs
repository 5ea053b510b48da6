//! The checker of golden bytes, shared by the `cache` tests and the library's unit tests.

use std::fmt::Debug;

use serde::Serialize;
use serde::de::DeserializeOwned;

/// Asserts that `samples`, in order, encode to the lines of `golden` and decode from them. A line holds hex
/// digits, then a label.
pub(crate) fn check<T: Debug + PartialEq>(
    golden: &str,
    samples: &[T],
    encode: impl Fn(&T) -> Vec<u8>,
    decode: impl Fn(&[u8]) -> T,
) {
    let mut lines = golden.lines().map(|line| line.split(' ').next().unwrap());
    for sample in samples {
        let bytes = encode(sample);
        let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(Some(hex.as_str()), lines.next(), "the encoding of {sample:?}");
        assert_eq!(decode(&bytes), *sample);
    }
    assert_eq!(lines.next(), None, "a golden line has no sample");
}

/// Asserts that each variant of the enum `E` occurs in `samples`. Serde lists the variants in its error.
pub(crate) fn assert_covers<E: DeserializeOwned + Debug>(samples: &[impl Serialize], except: &[&str]) {
    let error = serde_json::from_str::<E>("\"?\"").unwrap_err().to_string();
    let variants: Vec<&str> = error.split('`').skip(3).step_by(2).collect();
    assert!(variants.len() > 1, "{error}");
    let json = serde_json::to_string(samples).unwrap();
    for variant in variants.iter().filter(|variant| !except.contains(variant)) {
        let name = std::any::type_name::<E>();
        assert!(json.contains(&format!("\"{variant}\"")), "no sample of {name}::{variant}");
    }
}
