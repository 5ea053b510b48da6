//! Simulated clusters without gossip: mesh formation, recovery from crashes and network splits, address
//! changes and DNS.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use super::sim::{LINK_TIMEOUT, World, address_of, name, secs};
use crate::transport::tcp::discovery::*;

const SEEDS: std::ops::Range<u64> = 0..10;

/// Makes machine 0 the only seed.
fn one_seed(_: usize, config: &mut Config) {
    config.seeds = vec![Endpoint::Address(address_of(0))];
}

fn all(world: &World) -> Vec<usize> {
    (0..world.machines.len()).collect()
}

fn running(world: &World) -> Vec<usize> {
    all(world).into_iter().filter(|i| world.machines[*i].book.is_some()).collect()
}

fn mesh(world: &World) -> bool {
    world.is_mesh(&running(world))
}

#[test]
fn twenty_nodes_up_at_once_with_one_seed_are_a_mesh_and_settle_in_it() {
    for seed in SEEDS {
        let mut world = World::new(seed, 20, one_seed);
        world.start_all();
        world.until(secs(2), "a mesh", mesh);
        world.run(secs(5));
        let dials: u64 = world.machines.iter().flat_map(|m| m.dialled.values()).sum();
        assert!(dials < 2 * 190, "{dials} dials for 190 links");
        assert_eq!(world.machines[0].dialled.get(&address_of(0)), None, "the seed must not dial itself");
        world.machines.iter().for_each(|m| assert!(m.settled.unwrap() < secs(2)));
        let sent: u64 = world.machines.iter().map(|m| m.sent).sum();
        world.run(secs(600));
        assert_eq!(sent, world.machines.iter().map(|m| m.sent).sum::<u64>(), "silent when nothing changes");
    }
}

#[test]
fn a_node_settles_only_after_trying_the_peers_of_its_seed() {
    for seed in SEEDS {
        let mut world = World::new(seed, 10, one_seed);
        (0..9).for_each(|i| world.start(i));
        world.until(secs(2), "a mesh", mesh);
        world.run(secs(1));
        world.start(9);
        world.until(secs(1), "settled", |w| w.machines[9].settled.is_some());
        assert!(mesh(&world), "{:?}", world.linked(9));
    }
}

#[test]
fn mem_10_a_node_that_lost_all_peers_finds_them_again() {
    for seed in SEEDS {
        let mut world = World::new(seed, 4, one_seed);
        world.start_all();
        world.until(secs(2), "a mesh", mesh);
        (0..3).for_each(|i| world.cut_both(i, 3));
        world.run(secs(1800));
        assert!(world.linked(3).is_empty());
        world.heal();
        world.until(secs(8), "a mesh", mesh);
    }
}

#[test]
fn mem_10_seeds_that_are_all_dead_and_come_back_are_found() {
    for seed in SEEDS {
        let mut world = World::new(seed, 6, |_, config| {
            config.seeds = vec![Endpoint::Address(address_of(0)), Endpoint::Address(address_of(1))];
        });
        world.start_all();
        world.until(secs(2), "a mesh", mesh);
        world.kill(0, true);
        world.kill(1, false);
        world.run(secs(3600));
        assert!(mesh(&world), "the other nodes stay linked");
        world.start(0);
        world.until(secs(6), "a mesh with one seed", mesh);
        world.start(1);
        world.until(secs(6), "a mesh with both", mesh);
    }
}

#[test]
fn all_nodes_dead_but_one_and_started_again_are_a_mesh() {
    for seed in SEEDS {
        let mut world = World::new(seed, 6, one_seed);
        world.start_all();
        world.until(secs(2), "a mesh", mesh);
        (0..5).for_each(|i| world.kill(i, false));
        world.run(secs(60));
        (0..5).for_each(|i| world.start(i));
        world.until(secs(7), "a mesh", mesh);
    }
}

#[test]
fn mem_07_a_node_that_moves_to_a_new_address_is_found_there_and_the_old_one_is_forgotten() {
    for seed in SEEDS {
        let mut world = World::new(seed, 5, one_seed);
        world.start_all();
        world.until(secs(2), "a mesh", mesh);
        world.kill(3, seed % 2 == 0);
        world.run(secs(1));
        world.move_to(3, address_of(100));
        world.start(3);
        world.until(secs(8), "a mesh", mesh);
        for i in [0, 1, 2, 4] {
            let members = world.book(i).members();
            let moved = members.iter().find(|m| m.node == name(3)).unwrap();
            assert_eq!((moved.address, moved.state), (Some(address_of(100)), MemberState::Linked));
        }
        world.run(DiscoveryOptions::default().forget_after + secs(10));
        for i in [0, 1, 2, 4] {
            assert!(!world.book(i).entries.contains_key(&address_of(3).into()), "{i} keeps the old address");
        }
    }
}

#[test]
fn mem_05_restarts_leave_nothing_behind() {
    let mut world = World::new(1, 3, one_seed);
    world.start_all();
    for incarnation in 0..100 {
        world.until(secs(8), "a mesh", mesh);
        world.kill(2, false);
        world.move_to(2, address_of(10 + incarnation));
        world.run(secs(6));
        world.start(2);
    }
    world.until(secs(8), "a mesh", mesh);
    world.kill(2, false);
    world.run(DiscoveryOptions::default().forget_after + secs(10));
    for i in [0, 1] {
        assert_eq!(world.book(i).members().len(), 1, "{:?}", world.book(i).members());
        assert_eq!(world.book(i).entries.len(), usize::from(i == 0) + usize::from(i == 1));
        let dials: u64 = world.machines[i].dialled.values().sum();
        world.run(secs(600));
        assert_eq!(dials, world.machines[i].dialled.values().sum::<u64>(), "dialling should have stopped");
    }
}

#[test]
fn mem_09_a_dead_node_is_not_reintroduced() {
    for seed in SEEDS {
        let mut world = World::new(seed, 4, one_seed);
        world.start_all();
        world.until(secs(2), "a mesh", mesh);
        world.kill(3, true);
        // two nodes that forget the dead one at different times, and a restarted node that never knew it
        world.run(secs(300));
        world.kill(2, false);
        world.start(2);
        world.until(secs(8), "a mesh", mesh);
        assert_eq!(world.state(2, 3), None, "a dead node is not reported to a new one");
        world.run(secs(320));
        for _ in 0..10 {
            for i in 0..3 {
                assert_eq!(world.state(i, 3), None);
            }
            world.run(DiscoveryOptions::default().forget_after);
        }
    }
}

#[test]
fn mem_13_a_node_missing_from_an_answer_is_not_dead() {
    for seed in SEEDS {
        let all_of = "all.internal:7000";
        let mut world = World::new(seed, 5, |_, config| {
            config.dns = vec![(Endpoint::parse(all_of).unwrap(), secs(1))];
        });
        world.dns.insert(all_of.into(), (0..5).map(address_of).collect());
        world.start_all();
        world.until(secs(2), "a mesh", mesh);
        let mut random = Random::new(seed);
        for _ in 0..20 {
            let first = (random.next() % 5) as usize;
            world.dns.insert(all_of.into(), vec![address_of(first), address_of((first + 1) % 5)]);
            world.run(secs(1));
            assert!(mesh(&world));
            assert!((1..5).all(|i| world.state(0, i) == Some(MemberState::Linked)));
        }
    }
}

#[test]
fn one_bad_link_is_told_apart_from_a_dead_node() {
    for seed in SEEDS {
        let mut world = World::new(seed, 5, one_seed);
        world.start_all();
        world.until(secs(2), "a mesh", mesh);
        // a cut in one direction takes the link down at both ends
        world.cut(1, 2);
        world.run(LINK_TIMEOUT + secs(1));
        assert_eq!(world.state(1, 2), Some(MemberState::Unreachable));
        assert_eq!(world.state(2, 1), Some(MemberState::Unreachable));
        assert_eq!(world.state(3, 1), Some(MemberState::Linked));
        world.run(secs(3600));
        assert_eq!(world.state(1, 2), Some(MemberState::Unreachable), "peers still report it");
        world.heal();
        world.until(secs(6), "a mesh", mesh);
    }
}

#[test]
fn a_split_heals() {
    for seed in SEEDS {
        let mut world = World::new(seed, 10, |_, config| {
            config.seeds = vec![Endpoint::Address(address_of(0)), Endpoint::Address(address_of(9))];
        });
        world.start_all();
        world.until(secs(2), "a mesh", mesh);
        for (a, b) in (0..5).flat_map(|a| (5..10).map(move |b| (a, b))) {
            world.cut_both(a, b);
        }
        world.run(secs(900));
        assert!(world.is_mesh(&[0, 1, 2, 3, 4]) && world.is_mesh(&[5, 6, 7, 8, 9]) && !world.is_linked(0, 9));
        world.heal();
        world.until(secs(8), "a mesh", mesh);
    }
}

#[test]
fn a_dns_name_makes_a_mesh_and_follows_its_answers() {
    for seed in SEEDS {
        let mut world = World::new(seed, 6, |_, config| {
            config.dns = vec![(Endpoint::parse("all.internal:7000").unwrap(), secs(10))];
        });
        // the service lists the running nodes, initially two
        world.dns.insert("all.internal:7000".into(), vec![address_of(0), address_of(1)]);
        (0..2).for_each(|i| world.start(i));
        world.until(secs(2), "a mesh of two", mesh);
        // a third node finds them before it is listed; a fourth is listed when it starts
        world.start(2);
        world.until(secs(2), "a mesh of three", mesh);
        world.dns.insert("all.internal:7000".into(), vec![address_of(1), address_of(3)]);
        world.start(3);
        world.until(secs(15), "a mesh of four", mesh);
        // mem-13: nodes that are missing from the answer stay linked
        world.run(secs(1200));
        assert!(mesh(&world));
        // a dead node is dialled while DNS lists it, and forgotten `forget_after` after it is delisted
        world.kill(3, false);
        world.run(secs(1200));
        assert!(world.book(0).entries.contains_key(&address_of(3).into()));
        world.dns.insert("all.internal:7000".into(), vec![address_of(1)]);
        world.run(secs(10) + DiscoveryOptions::default().forget_after + secs(10));
        assert!(!world.book(0).entries.contains_key(&address_of(3).into()));
        // a DNS outage removes no address
        world.dns.clear();
        world.run(secs(1200));
        assert!(mesh(&world));
        assert!(world.book(0).entries.contains_key(&address_of(1).into()));
    }
}

#[test]
fn a_seed_by_name_is_resolved_until_it_is_linked_and_again_when_it_is_lost() {
    for seed in SEEDS {
        let mut world = World::new(seed, 3, |i, config| {
            if i > 0 {
                config.seeds = vec![Endpoint::parse("first.internal:7000").unwrap()];
            }
        });
        world.start(1);
        world.start(2);
        world.until(secs(6), "settled without an answer", |w| w.machines[1].settled.is_some());
        world.run(secs(60));
        let lookups = world.book(1).stats().failed_lookups;
        assert!((12..50).contains(&lookups), "{lookups} in a minute");
        world.dns.insert("first.internal:7000".into(), vec![address_of(0)]);
        world.start(0);
        world.until(secs(6), "a mesh", mesh);
        // the seed moves to a new address
        world.kill(0, true);
        world.move_to(0, address_of(50));
        world.dns.insert("first.internal:7000".into(), vec![address_of(50)]);
        world.start(0);
        world.until(secs(15), "a mesh", mesh);
    }
}

fn dials(world: &World) -> u64 {
    world.machines.iter().flat_map(|machine| machine.dialled.values()).sum()
}

// Catches: a backoff that passes the end of the grace, or that a young link inherits from its start.
#[test]
fn an_outage_up_to_the_grace_ends_no_session() {
    for seed in SEEDS {
        let mut world = World::new(seed, 3, one_seed);
        world.start(1);
        world.start(2);
        world.run(secs(60));
        world.start(0);
        world.until(secs(6), "a mesh", mesh);
        for millis in (0..=2000).rev().step_by(50) {
            let outage = Duration::from_millis(millis);
            world.restart_proxy(outage);
            world.run(outage + Duration::from_millis(110));
            assert!(mesh(&world), "after an outage of {outage:?}");
            // links that are younger and older than `redial_cap`
            world.run(secs(if millis % 100 == 0 { 6 } else { 0 }));
        }
        assert!(world.machines.iter().all(|machine| machine.ended_sessions == 0));
    }
}

#[test]
fn the_backoff_begins_when_the_session_has_ended() {
    for seed in SEEDS {
        let mut world = World::new(seed, 2, one_seed);
        world.start_all();
        world.run(secs(10));
        world.restart_proxy(Duration::from_millis(2500));
        world.run(secs(1));
        world.until(secs(2), "a mesh soon after a longer outage", mesh);
        world.run(secs(10));
        let before = dials(&world);
        world.kill(1, false);
        world.run(secs(60));
        let count = dials(&world) - before;
        assert!((30..70).contains(&count), "{count} dials in the minute after a crash");
    }
}
