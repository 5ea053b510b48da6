//! Golden bytes of keys and values that are stored as MessagePack or as byte strings. See [`crate::tests::golden`].

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::cache::Term;
use crate::cache::api::keyvalue::encoding::{decode_key, decode_value, encode_key, encode_value, is_packed};
use crate::tests::golden::check;

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Role {
    Admin,
    Level(i8),
    Named { name: String },
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Account {
    /// No term holds a number above `i64::MAX`.
    id: u64,
    roles: Vec<Role>,
    /// A byte string in a value, and an array in a key.
    avatar: Vec<u8>,
    /// Has a compact and a human-readable form.
    address: IpAddr,
    score: Option<f64>,
}

#[test]
fn packed_keys_and_values() {
    let roles = vec![Role::Admin, Role::Level(-2), Role::Named { name: "n".into() }];
    let address = [192, 0, 2, 1].into();
    let samples = [Account { id: u64::MAX, roles, avatar: vec![1, 200], address, score: Some(2.5) }];
    let bytes = |term: Term| {
        assert!(is_packed(&term));
        term.encode().unwrap()
    };
    let term = |bytes: &[u8]| Term::decode(bytes).unwrap();
    check("packed-key", &samples, |it| bytes(encode_key(it).unwrap()), |it| decode_key(&term(it)).unwrap());
    let encode = |value: &Account| bytes(encode_value(value, usize::MAX).unwrap());
    check("packed-value", &samples, encode, |it| decode_value(&term(it)).unwrap());
}

/// A sequence of `u8` is a list up to 15 items, and a byte string from 16.
#[test]
fn sequences_of_bytes() {
    let samples: [Vec<u8>; 2] = [(1..=15).collect(), (1..=16).collect()];
    let encode = |value: &Vec<u8>| encode_value(value, usize::MAX).unwrap().encode().unwrap();
    let decode = |bytes: &[u8]| decode_value(&Term::decode(bytes).unwrap()).unwrap();
    check("byte-sequence", &samples, encode, decode);
}
