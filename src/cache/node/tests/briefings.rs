//! The voters of a cache with `require_majority` grow only when the new ones know the former majority's configs.

use super::*;

/// Splits the network into `sides`, each of which agrees on its view.
fn split(net: &mut Net, sides: &[&[&str]]) {
    sides.iter().for_each(|side| net.see(side));
}

/// Leaves "a" as the majority of the voters "a" and "c", with a write to each partition that only it knows.
fn written_by_a_alone(seed: u64) -> (Net, Vec<String>) {
    let config = config().replicas(3).require_majority(true);
    let mut net = Net::of(seed, &["a", "b", "c"], &config);
    split(&mut net, &[&["a", "c"], &["b"]]);
    net.run_for(SECOND * 15);
    split(&mut net, &[&["a"], &["c"]]);
    net.run_for(SECOND * 5);
    let keys: Vec<String> = PartitionId::all(config.partitions).map(|it| key_of(&config, it)).collect();
    keys.iter().for_each(|key| drop(net.put("a", key, 1).unwrap()));
    (net, keys)
}

// Catches: a former minority that is a majority of the grown voters, and continues from its outdated configs
#[test]
#[cfg_attr(not(feature = "testing"), ignore = "slow; the feature `testing` runs it")]
fn a_primary_that_is_cut_off_again_during_a_heal_keeps_its_writes() {
    for (seed, steps) in (1..=3).flat_map(|seed| (0..120).step_by(8).map(move |steps| (seed, steps))) {
        let (mut net, keys) = written_by_a_alone(seed);
        net.see(&["a", "b", "c"]);
        (0..steps).for_each(|_| _ = net.deliver_one());
        split(&mut net, &[&["a"], &["b", "c"]]);
        net.run_for(SECOND * 2);
        for key in &keys {
            let partition = net.node("b").config().partition_of(&key.as_str().into());
            let read = net.operate("b", partition, get_of(key), |_| {});
            assert!(read.is_err() || read.map(value) == Ok(Some(1)), "seed {seed}, {steps} steps: {key}");
        }
        net.see(&["a", "b", "c"]);
        net.run_for(SECOND * 5);
        keys.iter().for_each(|key| assert_eq!(net.get("b", key), Some(1)));
        // The voters have grown by now.
        split(&mut net, &[&["a"], &["b", "c"]]);
        net.run_for(SECOND * 2);
        assert!(net.put("b", &keys[0], 2).is_ok() && net.put("a", &keys[0], 3).is_err());
    }
}
