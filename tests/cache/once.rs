//! With default options, a call that a crash interrupts succeeds, and takes effect once.

use std::time::Duration;

use muster_router::cache::{CacheConfig, CacheError, KeyValue, Table};
use muster_router::record;
use tokio::time::sleep;

use crate::defaults::{KEYS, MILLI, Shop, THREE, each};

/// Starts `first` for each key in the 10 ms before `c` crashes, and returns the results. Each `second` is tried every
/// millisecond until it returns true.
async fn race<T>(
    shop: &mut Shop,
    first: impl AsyncFn(u32) -> Result<T, CacheError>,
    second: impl AsyncFn(u32) -> Result<bool, CacheError>,
) -> Vec<T> {
    let first = each(async |key| {
        sleep(Duration::from_micros(u64::from(key) * 10_000 / u64::from(KEYS))).await;
        first(key).await
    });
    let second = each(async |key| {
        while !second(key).await? {
            sleep(MILLI).await;
        }
        Ok(())
    });
    let crash = async {
        sleep(10 * MILLI).await;
        shop.crash(&["c"]);
    };
    let (first, second, ()) = tokio::join!(first, second, crash);
    second.into_iter().for_each(Result::unwrap);
    first.into_iter().map(Result::unwrap).collect()
}

async fn assert_all(table: &KeyValue<u32, i64>, value: i64) {
    let stored = each(async |key| table.get(&key).await).await;
    assert_eq!(stored.iter().filter(|stored| **stored != Ok(Some(value))).count(), 0, "keys are not {value}");
}

// Catches: a repeated `remove` that deletes the lock of the next holder.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_lock_is_released_once() {
    let mut shop = Shop::start(&THREE).await;
    let [on_a, on_b] = ["a", "b"].map(|node| shop.table(node, "locks"));
    each(async |key| on_a.put(&key, &1).await).await.into_iter().for_each(Result::unwrap);
    let removed =
        race(&mut shop, async |key| on_a.remove(&key).await, async |key| on_b.put_if_absent(&key, &2).await)
            .await;
    assert!(removed.iter().all(|removed| *removed));
    assert_all(&on_b, 2).await;
}

// Catches: a repeated `put` that undoes the comparison which had seen it.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_put_does_not_return_after_it_was_replaced() {
    let mut shop = Shop::start(&THREE).await;
    let [on_a, on_b] = ["a", "b"].map(|node| shop.table(node, "values"));
    let swap = async |key| on_b.compare_and_set(&key, Some(&1), Some(&2)).await;
    race(&mut shop, async |key| on_a.put(&key, &1).await, swap).await;
    assert_all(&on_b, 2).await;
}

#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn an_increment_counts_once() {
    let mut shop = Shop::start(&THREE).await;
    let [on_a, on_b] = ["a", "b"].map(|node| shop.table(node, "counters"));
    let count_to_five = async |key| Ok(on_b.increment(&key, 100).await? >= 500);
    race(&mut shop, async |key| on_a.increment(&key, 1).await, count_to_five).await;
    assert_all(&on_b, 501).await;
}

#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_duplicate_bag_gets_each_record_once() {
    let mut shop = Shop::with(CacheConfig::new("bag").table(Table::DuplicateBag), &THREE).await;
    let bag = shop.all[0].clone();
    race(&mut shop, async |key| bag.put(record![i64::from(key), 1]).await, async |_| Ok(true)).await;
    let stored = each(async |key| bag.get_key(i64::from(key)).await).await;
    assert!(stored.into_iter().all(|records| records.unwrap().len() == 1));
}
