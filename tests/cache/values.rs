//! The cache returns what was stored: key identity, typed values, own writes, and results of any size.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::fmt::Debug;
use std::time::Duration;

use futures_util::StreamExt;
use muster_router::cache::{
    Cache, CacheError, CacheEvent, CallOptions, KeyValue, Partition, ReadMode, Record, Table, Term,
    WriteMode, to_term, var,
};
use muster_router::transport::Lane;
use muster_router::transport::memory::Network;
use muster_router::{Muster, pattern, record};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::cluster::*;
use crate::support::{GatedTransport, WATCHDOG, cluster, settle, start};

fn settings(tenant: i32) -> Record {
    record!["settings", tenant, format!("of {tenant}")]
}

async fn all_of<T>(stream: impl StreamExt<Item = Result<T, CacheError>>) -> Vec<T> {
    stream.map(Result::unwrap).collect().await
}

// Catches: identifying a record by its key alone, although 100 partition values share 32 partitions.
#[tokio::test(start_paused = true)]
async fn tenants_with_the_same_key_never_touch_each_other() {
    for table in [Table::Set, Table::Bag] {
        let (_network, _nodes, all) = three_nodes(&config().partition_field(1).table(table)).await;
        all[0].put_batch((0..50).map(settings)).await.unwrap();
        for tenant in 50..100 {
            all[1].put(settings(tenant)).await.unwrap();
        }
        for tenant in 0..10 {
            assert_eq!(all[2].delete_by_key_partition("settings", tenant).await, Ok(1));
        }
        assert_eq!(all[0].delete_batch((5..20).map(settings)).await, Ok(10));
        assert_eq!(all[0].delete_match(Partition::All, pattern![_, 20, _]).await, Ok(1));
        assert_eq!(all[0].delete_match(Partition::All, pattern!["settings", _, "of 21"]).await, Ok(1));
        for tenant in 0..110 {
            let mode = [ReadMode::Primary, ReadMode::Quorum][tenant as usize % 2];
            let cache = all[tenant as usize % 3].with(CallOptions::new().read_mode(mode));
            let expected = Vec::from_iter((22..100).contains(&tenant).then(|| settings(tenant)));
            assert_eq!(cache.get_by_key_partition("settings", tenant).await.unwrap(), expected, "{table}");
            let exact = cache.get_by_match_object(Partition::All, pattern!["settings", tenant, _]).await;
            assert_eq!(exact.unwrap(), expected);
        }
        let left: BTreeSet<Record> = (22..100).map(settings).collect();
        let streamed = all_of(all[1].stream_match_object(Partition::All, pattern![_, _, _])).await;
        assert_eq!((BTreeSet::from_iter(streamed), all[1].count().await), (left.clone(), Ok(78)));
        let tenants = all[1].get_by_match(Partition::All, pattern!["settings", var(1), "of 30"]).await;
        assert_eq!(tenants.unwrap(), [[Term::Int(30)]]);
        assert!(all[0].scan(Partition::All, true, |ok, record| ok && left.contains(record)).unwrap().value);
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Role {
    Admin,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
enum Access {
    Role(Role),
    Names(Vec<String>),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type")]
enum Change {
    Grant { role: Role },
}

/// Stores an entry through one node and reads it through another, in every way.
async fn assert_round_trip<K, V>(all: &[Cache], key: K, value: V)
where
    K: Serialize + serde::de::DeserializeOwned + PartialEq + Clone,
    V: Serialize + serde::de::DeserializeOwned + PartialEq + Clone,
{
    let [here, there] = [0, 1].map(|at| all[at].keyvalue::<K, V>("n").unwrap());
    here.put(&key, &value).await.unwrap();
    assert!(there.get(&key).await.unwrap() == Some(value.clone()));
    let entry = [(key.clone(), value)];
    assert!(there.entries().await.unwrap() == entry && all_of(there.stream_entries()).await == entry);
    assert!(
        there.keys().await.unwrap() == [key.clone()] && all_of(there.stream_keys()).await == [key.clone()]
    );
    assert_eq!(there.remove_many([&key]).await, Ok(1));
}

// Catches: `Role(Admin)` read as `Names(["Admin"])`, an enum in a tagged type that cannot be read, and the
// refusal of large integers and byte vectors.
#[tokio::test(start_paused = true)]
async fn keys_and_values_that_are_not_terms_round_trip() {
    let (_network, _nodes, all) = three_nodes(&config().partitions(4)).await;
    assert_round_trip(&all, Access::Role(Role::Admin), Access::Role(Role::Admin)).await;
    assert_round_trip(&all, Change::Grant { role: Role::Admin }, Change::Grant { role: Role::Admin }).await;
    assert_round_trip(&all, u64::MAX, u128::MAX).await;
    let (files, file) = (all[0].keyvalue::<u8, Vec<u8>>("files").unwrap(), vec![200u8; 400_000]);
    files.put(&1, &file).await.unwrap();
    assert!(files.get(&1).await.unwrap() == Some(file));
}

// Catches: packing a value that raw reads and patterns could see before.
#[tokio::test(start_paused = true)]
async fn a_value_that_round_trips_as_a_term_stays_one() {
    let (_network, _nodes, all) = three_nodes(&config()).await;
    let (name, names) = ("ada".to_string(), Access::Names(vec!["x".into()]));
    all[0].keyvalue("n").unwrap().put(&name, &names).await.unwrap();
    let found = all[1].get_by_match_object(Partition::All, pattern![("n", &name), ["x"]]).await;
    assert_eq!(found.unwrap(), [record![("n", &name), to_term(&names).unwrap()]]);
}

// Catches: a byte string where the type would not accept one.
#[tokio::test(start_paused = true)]
async fn a_sequence_of_bytes_is_stored_as_a_byte_string_if_its_type_reads_one() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Byte(u8);
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(untagged)]
    enum Body {
        Text(String),
        Raw(Vec<u8>),
    }
    async fn stored<V: Debug + PartialEq + Serialize + DeserializeOwned>(cache: &Cache, value: &V) -> Term {
        let map = cache.keyvalue::<u8, V>("n").unwrap();
        map.put(&1, value).await.unwrap();
        assert_eq!(map.get(&1).await.unwrap().as_ref(), Some(value));
        cache.get_key(("n", 1)).await.unwrap()[0].get(1).unwrap().clone()
    }
    let (_network, _nodes, all) = three_nodes(&config().partitions(4)).await;
    let (cache, bytes) = (&all[0], vec![b'x'; 16]);
    let (string, list) = (Term::Bytes(bytes.clone().into()), to_term(&bytes).unwrap());
    assert_eq!(stored(cache, &bytes).await, string);
    let nested = (vec![Some(bytes.clone())], serde_json::json!(1));
    assert_eq!(stored(cache, &nested).await, Term::from((Term::List(vec![string]), 1)));
    assert_eq!(stored(cache, &bytes[1..].to_vec()).await, to_term(&bytes[1..]).unwrap());
    assert_eq!(stored(cache, &vec![u32::from(b'x'); 16]).await, list);
    assert_eq!(stored(cache, &Vec::from_iter(bytes.iter().copied().map(Byte))).await, list);
    assert_eq!(stored(cache, &Body::Raw(bytes.clone())).await, list);

    // The list is what releases 0.1.0 and 0.1.1 have stored, and still is the term of a key.
    cache.put(record![("old", list.clone()), list]).await.unwrap();
    let old = cache.keyvalue::<Vec<u8>, Vec<u8>>("old").unwrap();
    assert_eq!(old.compare_and_set(&bytes, Some(&bytes), None).await, Ok(true));
}

// Catches: an `Arity` error that depends on the other records of the key's partition.
#[tokio::test(start_paused = true)]
async fn a_pattern_of_another_length_matches_nothing() {
    let (_network, _nodes, all) = three_nodes(&config()).await;
    all[0].put_batch((0..20).map(|key| record![key, 1]).chain([record!["long", 1, 2]])).await.unwrap();
    for key in 100..200 {
        assert_eq!(all[1].get_by_match_object(Partition::All, pattern![key, _, _]).await, Ok(vec![]));
    }
    assert_eq!(all[1].get_by_match(Partition::All, pattern![_, _, _, var(1)]).await, Ok(vec![]));
    assert_eq!(all[1].delete_match(Partition::All, pattern![_, _, _, _]).await, Ok(0));
}

// Catches: a `Local` read from a replica, here or on another owner, that lacks the node's own write; and
// reporting that write as lost.
#[tokio::test(start_paused = true)]
async fn a_local_read_sees_the_writes_of_its_handle() {
    let network = Network::new();
    let (transport, gates) = GatedTransport::new(&network, "a");
    let a = Muster::builder("rooms").transport(transport).start().await.unwrap();
    let mut nodes = vec![a, start(&network, "b").await, start(&network, "c").await];
    settle(&nodes).await;
    let mut all = open_all(&nodes, &config().write_mode(WriteMode::Async).read_mode(ReadMode::Local)).await;
    // The primary's replication stream stalls, while its responses still arrive.
    ["b", "c"].iter().for_each(|node| gates.block(node, Lane::Bulk));
    let keys: Vec<String> = (0..40).map(|nth| key_with_primary(&all[1], "a", nth)).collect();
    let mut stale = 0;
    for key in &keys {
        all[1].put(record![key, 1]).await.unwrap();
        assert_eq!(all[1].get_key(key).await.unwrap(), [record![key, 1]]);
        stale += usize::from(all[2].get_key(key).await.unwrap().is_empty());
    }
    assert!(stale > 0, "the replicas did not lag");
    network.crash("a");
    remove_node("a", &mut nodes, &mut all);
    settled(&nodes, &all).await;
    for key in &keys {
        assert_eq!(all[0].get_key(key).await, Ok(vec![]), "the write is lost, which is not an error");
    }
    let before = all[0].stats().reads_at_once;
    for key in &keys {
        all[0].get_key(key).await.unwrap();
    }
    assert_eq!(all[0].stats().reads_at_once - before, 40, "reads are local again");
}

// Catches: a stream that needs a whole partition in one frame, and a cursor that only one replica understands.
#[tokio::test(start_paused = true)]
async fn a_stream_reads_past_the_frame_limit_and_a_crash() {
    let links = muster_router::transport::link::LinkConfig { max_frame: 1_200_000, ..Default::default() };
    let network = Network::builder().link(links).build();
    let nodes = cluster(&network, ["a", "b", "c"]).await;
    let all = open_all(&nodes, &config().partitions(1).max_record_len(100_000)).await;
    let primary = primary_of(&all[0], 0).unwrap();
    let cache = all.iter().find(|cache| name(cache) != primary).unwrap();
    let (map, value): (KeyValue<u32, String>, _) = (cache.keyvalue("n").unwrap(), "x".repeat(20_000));
    let keys: Vec<u32> = (0..100).collect();
    map.put_many(keys.iter().map(|key| (key, &value))).await.unwrap();
    cache.put(record!["other", 1]).await.unwrap();
    assert!(matches!(map.entries().await, Err(CacheError::TooLarge { .. })));
    assert_eq!((map.count().await, cache.count().await), (Ok(100), Ok(101)));
    let mut stream = map.stream_entries();
    assert!(stream.recv().await == Some(Ok((0, value.clone()))));
    network.crash(&primary);
    let rest: Vec<u32> = all_of(stream).await.into_iter().map(|(key, _)| key).collect();
    assert_eq!(rest, keys[1..]);
    assert_eq!(cache.delete_keys(["other", "absent"]).await, Ok(1));
    let errors: Vec<_> = cache.stream_match(Partition::All, pattern![]).collect().await;
    assert!(matches!(errors[..], [Err(CacheError::Pattern(_))]));
}

// Catches: a stream that is not woken by an event, or by the end of the cache.
#[tokio::test(start_paused = true)]
async fn cache_events_are_a_stream() {
    let (network, _nodes, all) = three_nodes(&config()).await;
    let mut events = all[0].events();
    let reader = tokio::spawn(async move {
        while !matches!(events.next().await.unwrap(), CacheEvent::Primary { .. }) {}
        events
    });
    tokio::time::sleep(Duration::from_millis(1)).await;
    network.crash("b");
    let events = tokio::time::timeout(WATCHDOG, reader).await.unwrap().unwrap();
    let reader = tokio::spawn(events.count());
    tokio::time::sleep(Duration::from_secs(10)).await;
    all[0].close();
    tokio::time::timeout(WATCHDOG, reader).await.unwrap().unwrap();
}

// Catches: packing a key that release 0.1.0 stored under its term, so that its entry is no longer found; one entry
// for two keys.
#[tokio::test(start_paused = true)]
async fn a_key_that_mixes_enums_and_tuples_finds_its_entry_of_release_0_1_0() {
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    enum Kind {
        Plain,
        Sized(u8),
    }
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    #[serde(untagged)]
    enum Key {
        Mixed { first: Kind, place: (String, u8), last: Kind },
        Pair(String, u8),
        Kind(Kind),
    }
    let (_network, _nodes, all) = three_nodes(&config().partitions(2)).await;
    let map: KeyValue<Key, u8> = all[0].keyvalue("n").unwrap();
    let mixed = Key::Mixed { first: Kind::Plain, place: ("row".into(), 1), last: Kind::Sized(2) };
    all[0].put(record![Term::Tuple(vec!["n".into(), to_term(&mixed).unwrap()]), 7]).await.unwrap();
    assert_eq!(map.get(&mixed).await, Ok(Some(7)));
    assert_eq!(map.entries().await, Ok(vec![(mixed, 7)]));
    // These two have the same term.
    let (pair, kind) = (Key::Pair("Sized".into(), 1), Key::Kind(Kind::Sized(1)));
    map.put_many([(&pair, &1), (&kind, &2)]).await.unwrap();
    assert_eq!(map.get_many([&pair, &kind]).await, Ok(vec![Some(1), Some(2)]));
}

// Catches: refusing a key that release 0.1.0 accepted; listing it as another key; an error without the key.
#[tokio::test(start_paused = true)]
async fn a_key_that_cannot_be_read_back_works_and_a_listing_names_it() {
    #[derive(Debug, Serialize, Deserialize)]
    #[serde(untagged)]
    enum Key {
        Float(f64),
        Int(i64),
        Sparse {
            id: u8,
            #[serde(skip_serializing_if = "String::is_empty")]
            name: String,
        },
    }
    let (_network, _nodes, all) = three_nodes(&config().partitions(2)).await;
    let map: KeyValue<Key, u8> = all[0].keyvalue("n").unwrap();
    for key in [Key::Int(3), Key::Sparse { id: 4, name: String::new() }] {
        map.put(&key, &7).await.unwrap();
        assert_eq!(map.get(&key).await, Ok(Some(7)));
        let error = map.keys().await.unwrap_err().to_string();
        assert!(error.contains(&format!("cannot list the key {}", to_term(&key).unwrap())), "{error}");
        assert_eq!(map.remove(&key).await, Ok(true));
    }
}

// Catches: equal keys whose hash tables differ in order, and which each get an entry.
#[tokio::test(start_paused = true)]
async fn equal_keys_with_hash_tables_share_one_entry() {
    type Key = (HashSet<u8>, Vec<HashMap<String, HashSet<String>>>);
    let key = || -> Key {
        let names = || (0..20).map(|number| number.to_string());
        ((0..20).collect(), vec![names().map(|name| (name, names().collect())).collect()])
    };
    let (_network, _nodes, all) = three_nodes(&config()).await;
    let mut winners = 0;
    for cache in all.iter().cycle().take(20) {
        let locks: KeyValue<Key, u8> = cache.keyvalue("n").unwrap();
        winners += usize::from(locks.put_if_absent(&key(), &1).await.unwrap());
        assert_eq!(locks.keys().await, Ok(vec![key()]));
    }
    assert_eq!(winners, 1);
    assert_eq!(to_term(&vec![2, 1]), Ok(Term::List(vec![2.into(), 1.into()])));
}

// Catches: the same for keys without a term, here because of an integer above `i64::MAX`.
#[tokio::test(start_paused = true)]
async fn a_packed_key_with_a_hash_table_of_several_items_is_rejected() {
    type Key = (u64, HashSet<u8>, HashMap<u8, u8>);
    let (_network, _nodes, all) = three_nodes(&config()).await;
    let locks: KeyValue<Key, u8> = all[0].keyvalue("n").unwrap();
    let key = |items, entries| (u64::MAX, (0..items).collect(), (0..entries).map(|key| (key, 0)).collect());
    for key in [key(2, 1), key(1, 2)] {
        let error = locks.put_if_absent(&key, &1).await.unwrap_err().to_string();
        assert!(error.contains("use a `BTreeSet` or a `BTreeMap`"), "{error}");
    }
    assert_eq!(locks.put_if_absent(&key(1, 1), &1).await, Ok(true));
    assert_eq!(locks.keys().await, Ok(vec![key(1, 1)]));
}
