//! Bounds on the memory and the hit rate of the cache, at sizes that suit a debug build. `cargo bench --bench
//! memory cache` measures the same at full size.

#[path = "../../benches/memory/cache.rs"]
mod measurements;
#[path = "../../benches/memory/traces.rs"]
mod traces;

use std::time::Duration;

use allocation_counter::measure;
use measurements::{Nodes, REDIS_BYTES, bytes_per_replica, heap_over_limit, hit_rate, resident, text, user};
use muster_router::cache::{CacheConfig, Table};
use muster_router::record;

/// One partition of this many entries is as large as each of 256 with a million.
const ENTRIES: u64 = 4_000;

fn config(partitions: u32) -> CacheConfig {
    CacheConfig::new("c").partitions(partitions).max_record_len(8 << 10)
}

// Catches: decoded fields that stay in the store or the log; a second copy of the key.
#[test]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
fn a_replica_of_100_bytes_takes_at_most_one_and_a_half_times_as_much_as_in_redis() {
    let string = bytes_per_replica(&config(1), ENTRIES, text).0;
    let structure = bytes_per_replica(&config(1), ENTRIES, user).0;
    let bytes = bytes_per_replica(&config(1), ENTRIES, |id| vec![id as u8 | 0x80; 100]).0;
    println!("bytes per replica: string {string:.0}, struct {structure:.0}, Vec<u8> {bytes:.0}");
    assert!(string.max(structure).max(bytes) <= 1.5 * REDIS_BYTES, "{string}, {structure} and {bytes}");
}

// Catches: a limit on encoded bytes instead of heap; backups, logs or the tombstones of evictions not
// counting.
#[test]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
fn the_heap_stays_near_max_memory_at_ten_times_the_data() {
    let ratio = heap_over_limit(&config(4).max_memory(Some(1 << 20)), 8, 4_100, |id| text(id).repeat(40));
    println!("heap per node: {ratio:.2} x max_memory");
    assert!((0.7..=1.3).contains(&ratio), "{ratio}");
}

// Catches: a limit that holds only with few partitions. A release build puts small values, one at a time.
#[test]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
fn the_heap_stays_near_8_mib_with_default_options() {
    let config = CacheConfig::new("c").max_memory(Some(8 << 20));
    let ratio = match cfg!(debug_assertions) {
        true => heap_over_limit(&config, 4, 60_100, |id| text(id).repeat(600)),
        false => heap_over_limit(&config, 1, 250, user),
    };
    println!("heap per node: {ratio:.2} x max_memory");
    assert!((0.7..=1.3).contains(&ratio), "{ratio}");
}

// Catches: tombstones that fill an empty cache for `tombstone_ttl`; an estimate that ignores a bag's trees.
#[test]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
fn tombstones_and_bags_count_towards_max_memory() {
    const LIMIT: u64 = 128 << 10;
    for (table, count) in [(Table::Set, 2_000), (Table::Bag, 300)] {
        let mut nodes = Nodes::new(2);
        nodes.open(&config(2).table(table).max_memory(Some(LIMIT)));
        let cache = &nodes.caches[0];
        let info = measure(|| {
            nodes.runtime.block_on(async {
                for key in 0..count {
                    match table {
                        Table::Set => _ = cache.delete_key(text(key)).await.unwrap(),
                        _ => cache.put(record![text(key), 1]).await.unwrap(),
                    }
                }
                cache.put(record!["kept", 1]).await.unwrap();
                assert_eq!(cache.get_key("kept").await.unwrap().len(), 1);
            });
        });
        let ratio = resident(info) / 2.0 / LIMIT as f64;
        assert!(ratio <= 1.3, "{table}: {ratio}");
    }
}

// Catches: a slab or an index that never shrinks; expired records that stay in memory until they are read.
#[test]
fn the_heap_falls_after_deletes_and_expiry() {
    for ttl in [None, Some(Duration::from_secs(5))] {
        let mut nodes = Nodes::new(2);
        nodes.open(&config(1).ttl(ttl).tombstone_ttl(Duration::from_secs(20)));
        let full = resident(measure(|| nodes.fill(0..ENTRIES, 100, user)));
        let deleted = full
            + resident(measure(|| {
                if ttl.is_none() {
                    let map = nodes.caches[0].keyvalue::<String, ()>("users").unwrap();
                    assert_eq!(nodes.runtime.block_on(map.clear()).unwrap(), ENTRIES);
                }
                nodes.wait(Duration::from_secs(10));
            }));
        let purged = deleted + resident(measure(|| nodes.wait(Duration::from_secs(40))));
        assert!(deleted < 0.7 * full && purged < 0.05 * full, "{ttl:?}: {full}, {deleted}, {purged}");
    }
}

// Catches: tombstones that no owner needs, and that stay for `tombstone_ttl` however many they are.
#[test]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
fn a_lone_cache_that_removes_500_keys_a_second_stays_under_20_mb() {
    let mut nodes = Nodes::new(1);
    nodes.open(&CacheConfig::new("c"));
    let cache = &nodes.caches[0];
    let info = measure(|| {
        nodes.runtime.block_on(async {
            for second in 0..900 {
                for key in (0..500).map(|key| format!("session:{second}:{key}")) {
                    cache.put(record![key.as_str(), 1]).await.unwrap();
                    cache.delete_key(key).await.unwrap();
                }
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        });
    });
    let peak = info.bytes_max + 16 * info.count_max;
    println!("heap at 500 removals a second: {:.1} MB", peak as f64 / 1e6);
    assert!(peak < 20_000_000);
}

// Catches: FIFO or LRU eviction.
#[test]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
fn the_hit_rate_is_within_three_points_of_moka() {
    // Measured with moka 0.12.16 and 1,000 entries, as in the benchmark.
    const MOKA: [f64; 2] = [70.3, 31.6];
    for ((trace, name), moka) in traces::traces(1_000).iter().zip(traces::NAMES).zip(MOKA) {
        let (rate, entries) = hit_rate(&config(4).max_memory(Some(244 << 10)), trace);
        println!("{name}: {rate:.1} % with at most {entries} entries, moka {moka} %");
        assert!(entries <= 1_000 && rate >= moka - 3.0, "{name}: {rate} % with {entries} entries");
    }
}
