//! Round trips of keys and values through their terms.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fmt::Debug;
use std::net::IpAddr;

use bytes::Bytes;
use proptest::collection::{btree_map, vec};
use proptest::prelude::*;
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};

use super::*;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Role {
    Admin,
    Level(u8),
    Span(u8, u8),
    Named { name: String },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
enum Access {
    Role(Role),
    Names(Vec<String>),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type")]
enum Tagged {
    Grant { role: Role, from: IpAddr },
    Revoke { id: u64 },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "t", content = "c")]
enum Adjacent {
    Unit,
    Role(Role),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Flat {
    id: u8,
    #[serde(flatten)]
    rest: BTreeMap<String, Role>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Unit;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Newtype(Box<Value>);

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Pair(Box<Value>, i8);

/// Every type of serde's data model, and every enum representation.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Value {
    UnitVariant,
    Units((), Unit),
    Signed(i8, i16, i32, i64, i128),
    Unsigned(u8, u16, u32, u64, u128),
    Small(bool, char, f32, f64),
    Text(String),
    Bytes(Bytes, Vec<u8>),
    Nested(Option<Option<u8>>),
    Access(Access),
    Tagged(Tagged),
    Adjacent(Adjacent),
    Flat(Flat),
    Option(Option<Box<Value>>),
    Newtype(Newtype),
    Pair(Pair),
    Seq(Vec<Value>),
    Map(BTreeMap<(u8, bool), Value>),
    Struct { tuple: (Box<Value>, u8) },
}

fn values() -> impl Strategy<Value = Value> {
    let text = || vec(any::<char>(), 0..4).prop_map(String::from_iter);
    let role = move || {
        prop_oneof![
            Just(Role::Admin),
            any::<u8>().prop_map(Role::Level),
            any::<(u8, u8)>().prop_map(|(a, b)| Role::Span(a, b)),
            text().prop_map(|name| Role::Named { name }),
        ]
    };
    let leaves = vec![
        Just(Value::UnitVariant).boxed(),
        Just(Value::Units((), Unit)).boxed(),
        any::<(i8, i16, i32, i64, i128)>().prop_map(|(a, b, c, d, e)| Value::Signed(a, b, c, d, e)).boxed(),
        any::<(u8, u16, u32, u64, u128)>().prop_map(|(a, b, c, d, e)| Value::Unsigned(a, b, c, d, e)).boxed(),
        any::<(bool, char, f32, f64)>().prop_map(|(a, b, c, d)| Value::Small(a, b, c, d)).boxed(),
        text().prop_map(Value::Text).boxed(),
        vec(any::<u8>(), 0..9).prop_map(|bytes| Value::Bytes(bytes.clone().into(), bytes)).boxed(),
        any::<Option<Option<u8>>>().prop_map(Value::Nested).boxed(),
        role().prop_map(|role| Value::Access(Access::Role(role))).boxed(),
        vec(text(), 0..3).prop_map(|names| Value::Access(Access::Names(names))).boxed(),
        role().prop_map(|role| Value::Tagged(Tagged::Grant { role, from: [10, 0, 0, 1].into() })).boxed(),
        any::<u64>().prop_map(|id| Value::Tagged(Tagged::Revoke { id })).boxed(),
        Just(Value::Adjacent(Adjacent::Unit)).boxed(),
        role().prop_map(|role| Value::Adjacent(Adjacent::Role(role))).boxed(),
        role().prop_map(|role| Value::Flat(Flat { id: 1, rest: [("role".into(), role)].into() })).boxed(),
    ];
    proptest::strategy::Union::new(leaves).prop_recursive(3, 12, 3, |inner| {
        let boxed = inner.clone().prop_map(Box::new);
        prop_oneof![
            proptest::option::of(boxed.clone()).prop_map(Value::Option),
            boxed.clone().prop_map(|value| Value::Newtype(Newtype(value))),
            boxed.clone().prop_map(|value| Value::Pair(Pair(value, -1))),
            boxed.prop_map(|value| Value::Struct { tuple: (value, 1) }),
            vec(inner.clone(), 0..3).prop_map(Value::Seq),
            btree_map(any::<(u8, bool)>(), inner, 0..3).prop_map(Value::Map),
        ]
    })
}

fn stored<T: Serialize + DeserializeOwned + PartialEq + Debug>(value: &T) -> Term {
    let term = encode_value(value, usize::MAX).unwrap();
    assert_eq!(decode_value::<T>(&term).as_ref(), Ok(value));
    term
}

// Catches: a value that is read back changed, one that needlessly loses its term form, and a needless refusal.
#[test]
fn every_accepted_key_and_value_round_trips() {
    let config = Config { cases: 1000, failure_persistence: None, ..Config::default() };
    let mut runner = TestRunner::new_with_rng(config, TestRng::from_seed(RngAlgorithm::ChaCha, &[22; 32]));
    let check = |value: Value| {
        let exact = to_term(&value).ok().filter(|term| from_term::<Value>(term).as_ref() == Ok(&value));
        if exact.is_none() && format!("{value:?}").contains("Nested(Some(None))") {
            prop_assert!(encode_value(&value, usize::MAX).is_err(), "MessagePack has only one nil");
            return Ok(());
        }
        let (term, key) = (stored(&value), encode_key(&value).unwrap());
        prop_assert_eq!(decode_key::<Value>(&key), Ok(value));
        match exact {
            Some(exact) => prop_assert_eq!((&term, &key), (&exact, &exact)),
            None => prop_assert!(is_packed(&term)),
        }
        Ok(())
    };
    runner.run(&values(), check).unwrap();
}

// Catches: moving a key that release 0.1.0 stored to another slot, where its entry would be lost.
#[test]
fn a_key_with_a_buffered_enum_keeps_its_term() {
    for role in [Role::Admin, Role::Level(1), Role::Span(1, 2), Role::Named { name: "n".into() }] {
        let key = Access::Role(role);
        assert_eq!(encode_key(&key), to_term(&key));
        assert_eq!(decode_key(&to_term(&key).unwrap()), Ok(key));
    }
}

/// A packed key's bytes determine its partition, so they must never change.
#[test]
fn golden_bytes_of_a_packed_key() {
    let key = encode_key(&(u64::MAX, Role::Named { name: "n".into() })).unwrap();
    let packed = b"\x92\xcf\xff\xff\xff\xff\xff\xff\xff\xff\x81\xa5Named\x81\xa4name\xa1n";
    assert_eq!(
        key.encode().unwrap(),
        [&b"\x09\x01\x00\x08\x02\x05\x0emuster/msgpack\x06\x19"[..], packed].concat()
    );
}

// Catches: a tag that can be read as a byte vector, or as a struct of defaults.
#[test]
fn the_old_decoder_rejects_a_packed_value() {
    #[derive(Debug, Deserialize)]
    struct Defaults {
        _a: Option<u8>,
    }
    let packed = stored(&u64::MAX);
    assert!(from_term::<Vec<u8>>(&packed).is_err() && from_term::<Defaults>(&packed).is_err());
    assert!(from_term::<serde_json::Value>(&packed).is_err() && from_term::<Access>(&packed).is_err());
    assert_ne!(stored(&packed), packed, "a term that looks packed is escaped");
}

// Catches: comparing hash tables by their order, and refusing a type that discards data on purpose.
#[test]
fn types_that_are_not_read_back_verbatim_keep_their_term() {
    #[derive(Serialize, Deserialize)]
    struct Loose {
        json: serde_json::Value,
        set: HashSet<Option<u8>>,
        #[serde(skip_deserializing)]
        derived: Option<u8>,
    }
    for derived in [None, Some(1)] {
        let set = (0..20).map(Some).chain([None]).collect();
        let loose = Loose { json: serde_json::json!({"a": [1, -1, 0.5, null]}), set, derived };
        assert_eq!(encode_value(&loose, usize::MAX), value_term(&loose));
    }
}

// Catches: accepting a value that comes back as another variant.
#[test]
fn an_ambiguous_value_is_refused() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(untagged)]
    enum Number {
        Small(u8),
        Large(u64),
    }
    stored(&Number::Large(256));
    let error = encode_value(&Number::Large(1), usize::MAX).unwrap_err().to_string();
    assert!(error.contains("Number, because it would be read back as a different value"), "{error}");
}

#[test]
fn a_term_that_is_too_long_is_packed_if_that_fits() {
    let numbers = vec![100u16; 1000];
    let packed = encode_value(&numbers, 1100).unwrap();
    assert_eq!((is_packed(&packed), decode_value(&packed)), (true, Ok(numbers.clone())));
    assert_eq!(encode_value(&numbers, 900), to_term(&numbers), "too large either way");
    let set: BTreeSet<u8> = (0..100).collect();
    assert_eq!(decode_value(&encode_value(&set, 150).unwrap()), Ok(set));
    assert!(decode_value::<f64>(&encode_value(&f64::NAN, 100).unwrap()).unwrap().is_nan());
}

// Catches: a stack overflow on a value that was written as a raw record.
#[test]
fn deeply_nested_bytes_are_an_error() {
    #[derive(Debug, Deserialize)]
    enum Chain {
        A(#[allow(dead_code, reason = "only decoded")] Box<Chain>),
    }
    assert!(from_msgpack::<Chain>(&b"\x81\xa1A".repeat(100_000)).is_err());
}

/// Reading anything but nil as this type recurses without consuming input.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Endless(Option<Box<Endless>>);

// Catches: a stack overflow in options and newtypes, at the top or inside any kind of container.
#[test]
fn recursion_that_consumes_no_input_is_an_error() {
    #[derive(Debug, Serialize, Deserialize)]
    #[serde(transparent)]
    struct OnlyOptions(Option<Box<OnlyOptions>>);
    #[derive(Debug, Serialize, Deserialize)]
    struct OnlyNewtypes(Box<OnlyNewtypes>);
    #[derive(Debug, Serialize, Deserialize)]
    enum Holder<T> {
        Newtype(T),
        Tuple(u8, T),
        Struct { field: T },
    }
    #[track_caller]
    fn check<T: Serialize + DeserializeOwned + Debug>(value: impl Serialize) {
        for term in [to_term(&value).unwrap(), packed(to_msgpack(&value).unwrap())] {
            for error in [decode_value::<T>(&term).unwrap_err(), decode_key::<T>(&term).unwrap_err()] {
                assert!(error.to_string().contains("nested more than"), "{error}");
            }
        }
    }
    check::<Endless>(1);
    check::<OnlyOptions>(1);
    check::<OnlyNewtypes>(1);
    check::<Vec<Endless>>(vec![1]);
    check::<(u8, Endless)>((1, 1));
    check::<BTreeMap<Endless, u8>>(BTreeMap::from([(1, 1)]));
    check::<BTreeMap<u8, Endless>>(BTreeMap::from([(1, 1)]));
    for holder in [Holder::Newtype(1), Holder::Tuple(1, 1), Holder::Struct { field: 1 }] {
        check::<Holder<Endless>>(holder);
    }
    stored(&Endless(Some(Box::new(Endless(None)))));
}

// Catches: one budget for wrappers and containers, which would refuse a stored state of an actor.
#[test]
fn wrappers_do_not_count_towards_the_depth_of_containers() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Link(Option<Box<Node>>);
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Node {
        next: Link,
    }
    let list = (0..2 * MAX_DEPTH).fold(Link(None), |next, _| Link(Some(Box::new(Node { next }))));
    assert_eq!(from_msgpack(&to_msgpack(&list).unwrap()), Ok(list));
}

// Catches: a term that fits the depth limit by itself, but not inside the record and the namespaced key.
#[test]
fn a_key_or_value_too_deep_for_its_record_is_packed() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Chain {
        End,
        Link(Box<Chain>),
    }
    for depth in MAX_TERM_DEPTH - 4..MAX_TERM_DEPTH + 2 {
        // `End` takes a level too.
        let chain = (1..depth).fold(Chain::End, |inner, _| Chain::Link(Box::new(inner)));
        let (key, value) = (encode_key(&chain).unwrap(), encode_value(&chain, usize::MAX).unwrap());
        // Those that release 0.1.0 could store keep their terms.
        assert_eq!(is_packed(&key), depth > MAX_TERM_DEPTH - 2, "{depth}");
        assert_eq!(is_packed(&value), depth > MAX_TERM_DEPTH - 1, "{depth}");
        assert_eq!([decode_key(&key), decode_value(&value)].map(|it| it.as_ref() == Ok(&chain)), [true; 2]);
        assert_eq!(crate::record![("namespace", key), value].check(), Ok(()));
    }
}
