//! Simulated clusters whose only seed leads to a different node each time.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use super::sim::{Balancing, ROTATING_NAME, World, address_of, balancer, secs};
use crate::transport::tcp::discovery::*;

const BALANCER_NAME: &str = "balancer.internal:7000";

/// The ways to configure one address for all nodes.
const SETUPS: [fn(&mut Config); 4] = [
    |config| config.seeds = vec![Endpoint::Address(balancer())],
    |config| config.seeds = vec![Endpoint::Name(BALANCER_NAME.into())],
    |config| config.seeds = vec![Endpoint::Name(ROTATING_NAME.into())],
    |config| config.dns = vec![(Endpoint::Name(BALANCER_NAME.into()), secs(10))],
];

/// Starts all machines at once.
fn cold_start(seed: u64, count: usize, balancing: Balancing, setup: impl Fn(&mut Config)) -> World {
    let mut world = World::new(seed, count, |_, config| setup(config));
    world.dns.insert(BALANCER_NAME.into(), vec![balancer()]);
    world.balancing = balancing;
    world.start_all();
    world
}

fn mesh(world: &World) -> bool {
    world.is_mesh(&(0..world.machines.len()).collect::<Vec<_>>())
}

/// Returns the number of dials and lookups so far.
fn requests(world: &World) -> u64 {
    world.machines.iter().map(|machine| machine.dialled.values().sum::<u64>() + machine.lookups).sum()
}

fn assert_cold_starts_form_one_cluster(seeds: u64, setup: impl Fn(&mut Config)) {
    for balancing in [Balancing::RoundRobin, Balancing::Random] {
        for count in [2, 6, 10] {
            for seed in 0..seeds {
                let what = format!("a mesh of {count}, {balancing:?}");
                cold_start(seed, count, balancing, &setup).until(secs(30), &what, mesh);
            }
        }
    }
}

// Catches: taking the first node that answers at a seed for the only one behind it, and probes that stay in
// step with a round-robin balancer.
#[test]
fn a_cold_start_forms_one_cluster() {
    for setup in SETUPS {
        assert_cold_starts_form_one_cluster(40, setup);
    }
}

#[cfg(feature = "gossip-no-provider")]
#[test]
fn a_cold_start_with_gossip_forms_one_cluster() {
    for setup in SETUPS {
        assert_cold_starts_form_one_cluster(10, |config| {
            setup(config);
            config.gossip = Some(GossipOptions::lan());
        });
    }
}

#[test]
fn a_split_heals_after_the_sides_have_forgotten_each_other() {
    for setup in SETUPS {
        for seed in 0..2 {
            let mut world = cold_start(seed, 6, Balancing::Random, setup);
            world.run(secs(300));
            for a in 0..3 {
                for b in 3..6 {
                    world.cut_both(a, b);
                }
            }
            world.run(secs(700));
            world.heal();
            world.until(secs(120), "a mesh", mesh);
        }
    }
}

#[test]
fn a_balancer_is_asked_about_twice_a_minute_at_rest() {
    for setup in &SETUPS[..3] {
        let mut world = cold_start(1, 6, Balancing::Random, setup);
        world.run(secs(180));
        let before = requests(&world);
        world.run(secs(3600));
        let per_node = (requests(&world) - before) / 6;
        assert!((90..=150).contains(&per_node), "{per_node} in an hour");
    }
}

#[test]
fn a_seed_that_always_leads_to_one_node_is_left_alone_at_rest() {
    for setup in &SETUPS[..2] {
        let mut world = cold_start(1, 6, Balancing::Fixed, setup);
        world.run(secs(120));
        assert!(mesh(&world));
        let before = requests(&world);
        world.run(secs(3600));
        assert_eq!(requests(&world), before);
    }
}

#[test]
fn an_advertised_address_is_never_probed() {
    let seed_is_advertised = |config: &mut Config| config.seeds = vec![Endpoint::Address(address_of(0))];
    let mut world = cold_start(1, 2, Balancing::Fixed, seed_is_advertised);
    world.run(secs(3600));
    assert_eq!(requests(&world), 1);
}
