//! The handshake: the order of reports, refusals, restarts and duplicate names.

use super::*;

#[test]
fn up_at_both_ends_then_frames() {
    let mut w = World::new(&[peer("a", 1), peer("b", 2)]);
    w.open(0, 1);
    w.settle();
    for value in 0..10 {
        assert!(w.send(0, 1, Lane::Data, value) && w.send(1, 0, Lane::Bulk, value));
    }
    w.settle();
    assert_eq!(w.reported[0][0], Report::Up(peer("b", 2)));
    assert_eq!(w.reported[1][0], Report::Up(peer("a", 1)));
    assert_eq!((w.frames(0), w.frames(1)), ((0..10).collect(), (0..10).collect()));
    assert_eq!(w.ends[0].queued(&peer("b", 2)), 0, "acknowledged");
}

#[test]
fn neither_end_writes_before_both_have_returned_from_peer_up() {
    let mut w = World::new(&[peer("a", 1), peer("b", 2)]);
    let raw = w.open(0, 1);
    // Each end queues frames as soon as it is up. None may be written until both ends are up.
    for _ in 0..50 {
        for side in [0, 1] {
            w.send(side, 1 - side, Lane::Control, 1);
            let written = w.connections[&raw]
                .directions
                .iter()
                .flat_map(|direction| &direction.packets)
                .any(|p| p.lane().is_some());
            assert!(
                !written || w.reported.iter().all(|reported| !reported.is_empty()),
                "frame written before both ends were up"
            );
            w.carry(raw, side);
        }
    }
    for reported in &w.reported {
        assert!(matches!(reported[0], Report::Up(_)), "{reported:?}");
        assert!(reported.iter().any(|reported| matches!(reported, Report::Frame(..))));
    }
    // In the global order, every frame follows both `Up` reports.
    let up = |end: usize| w.reports[end].iter().find(|(_, t)| matches!(t, Report::Up(_))).unwrap().0;
    let frame = |end: usize| w.reports[end].iter().find(|(_, t)| matches!(t, Report::Frame(..))).unwrap().0;
    assert!(up(0).max(up(1)) < frame(0).min(frame(1)));
}

/// The leader has ended the session. The follower learns of it on the next connection and replaces the
/// session in one step. Until the new session is reported, a send refers to the old one and must fail.
#[test]
fn a_session_accepts_frames_only_after_it_is_reported_up() {
    let mut w = World::new(&[peer("a", 1), peer("b", 2)]);
    let old = w.open(0, 1);
    w.settle();
    w.cut(old, [true, false]);
    w.pass(2100 * MS);
    assert_eq!(w.reported[0].last(), Some(&Report::Down(peer("b", 2))));
    let new = w.open(0, 1);
    // Exchange both `Hello`s, `Ask` and `Propose`, and stop before `Fresh` is delivered.
    while !w.ends[0].raws.all()[&RawId(new)].out.is_empty() || w.carry(new, 0) | w.carry(new, 1) {
        if matches!(w.ends[0].raws.all()[&RawId(new)].phase, Phase::Offered { .. }) {
            break;
        }
    }
    let fresh = w.connections.get_mut(&new).unwrap().directions[0].packets.pop_front().unwrap();
    let b = &mut w.ends[1];
    b.handle_packet(RawId(new), fresh, w.now);
    let send = |b: &mut Links, value: &'static str| {
        b.try_send(&peer("a", 1), Frame::new(Lane::Data, "head", value), Time::ZERO)
    };
    assert!(b.is_up(&peer("a", 1)), "the next session exists");
    assert!(send(b, "decided").is_err());
    let first = b.take_effects();
    assert!(matches!(first.back(), Some(Effect::Down(..))), "{first:?}");
    assert!(send(b, "being reported down").is_err());
    let second = b.take_effects();
    assert_eq!(second, [Effect::Up(peer("a", 1))]);
    assert!(send(b, "being reported up").is_ok());
    assert_eq!(b.queued(&peer("a", 1)), 1, "only the last send was accepted");
}

/// Only one connection per name is parked. Thousands of parked connections that admit each other recursively
/// would overflow the stack.
#[test]
fn only_one_connection_per_name_is_parked() {
    let mut w = World::new(&[peer("a", 1), peer("b", 2)]);
    let first = w.open(0, 1);
    w.settle();
    w.ends[1].disconnect(&peer("a", 1), w.now);
    // From here on b is silent. Each new connection sends b's `Hello` and nothing else.
    let mut newcomer = Links::new(peer("b", 2), terms(), LinkConfig::default());
    newcomer.settle();
    newcomer.handle_opened(RawId(1), w.now);
    let Output::Packet(hello) = newcomer.poll_output(RawId(1), true) else { panic!("expected a Hello") };
    let a = &mut w.ends[0];
    let many = 20_000;
    for raw in 1000..1000 + many {
        a.handle_opened(RawId(raw), w.now);
        a.handle_packet(RawId(raw), hello.clone(), w.now);
        if raw < 1010 {
            a.check();
        }
    }
    let waits =
        |a: &Links| a.raws.all().values().filter(|raw| matches!(raw.phase, Phase::Probing { .. })).count();
    assert_eq!(waits(a), 1);
    let pings = a.raws.all()[&RawId(first)].out.len();
    assert_eq!(pings, 1, "all connections share one probe");
    a.handle_timeout(w.now + LinkConfig::default().suspect_after);
    a.check();
    assert_eq!(waits(a), 0);
    assert_eq!(
        a.raws.all()[&RawId(999 + many)].phase,
        Phase::Asked,
        "the probe timed out, so the last connection is admitted"
    );
    assert!(a.is_closing(RawId(first)) && a.is_closing(RawId(1000)));
}

#[test]
fn different_terms_are_refused_and_both_values_named() {
    let other = |terms: Terms| {
        let mut w = World::new(&[peer("a", 1), peer("b", 2)]);
        w.ends[1] = Links::new(peer("b", 2), terms, LinkConfig::default());
        w.open(0, 1);
        w.settle();
        assert!(w.reported.iter().all(Vec::is_empty));
        assert!(w.connections.values().all(|c| c.held == [false, false]), "closed at both ends");
        w.refused[0].clone()
    };
    let vnodes = other(Terms { vnodes: 64, ..terms() });
    assert_eq!(vnodes[0], Refusal::Vnodes { theirs: 64, ours: 128 });
    let scope = other(Terms { scope: "t".into(), ..terms() });
    assert_eq!(scope[0], Refusal::Scope { theirs: "t".into(), ours: "s".into() });
    let protocol = other(Terms { protocol: 2, ..terms() });
    assert_eq!(protocol[0], Refusal::Protocol { theirs: 2, ours: 1 });
    assert!(protocol[0].to_string().contains('2') && protocol[0].to_string().contains('1'));
}

#[test]
fn an_excluded_incarnation_is_refused_and_its_successor_is_not() {
    let mut w = World::new(&[peer("a", 1), peer("b", 2)]);
    w.open(0, 1);
    w.settle();
    w.ends[0].exclude(&peer("b", 2), w.now);
    w.after(0);
    w.settle();
    w.now += LinkConfig::default().suspect_after;
    w.open(1, 0);
    w.settle();
    assert_eq!(w.reported[1], [Report::Up(peer("a", 1)), Report::Down(peer("a", 1))]);
    assert_eq!(w.refused[1], [Refusal::Protocol { theirs: 1, ours: 2 }]);
    assert_eq!(w.ends[0].excluded_seen_at(&peer("b", 2)), Some(w.now));

    w.ends[1] = Links::new(peer("b", 3), terms(), LinkConfig::default());
    w.open(1, 0);
    w.settle();
    assert!(w.ends[0].is_up(&peer("b", 3)));
}

/// If such a link formed, one end would accept frames that the other cannot receive.
#[test]
fn different_frame_limits_are_refused_and_both_named() {
    for (ours, theirs) in [(1000, 2000), (2000, 1000)] {
        let limit = |max_frame| LinkConfig { max_frame, ..LinkConfig::default() };
        let mut w = World::new(&[peer("a", 1), peer("b", 2)]);
        w.ends[0] = Links::new(peer("a", 1), terms(), limit(ours));
        w.ends[1] = Links::new(peer("b", 2), terms(), limit(theirs));
        w.open(0, 1);
        w.settle();
        assert!(w.reported.iter().all(Vec::is_empty));
        assert!(w.connections.values().all(|c| c.held == [false, false]), "closed at both ends");
        let [a, b] = [&w.refused[0][0], &w.refused[1][0]];
        for text in [a.to_string(), b.to_string()] {
            assert!(text.contains("1000") && text.contains("2000") && text.contains("max_frame"), "{text}");
        }
    }
}

/// A starting node dials and is dialled, and its second connection is refused because the first is alive. If
/// the peer leaves in between, the refusal arrives when no link is left. The node must not conclude that
/// another process holds its name.
#[test]
fn a_node_is_not_superseded_by_its_own_second_connection() {
    let mut w = World::new(&[peer("a", 5), peer("b", 7)]);
    w.ends[0].settle();
    let [first, second] = [w.open(0, 1), w.open(1, 0)];
    while w.carry(first, 0) | w.carry(first, 1) {}
    assert!(w.ends[0].is_linked(&peer("b", 7).node));
    // Deliver b's unsettled `Hello` and a's `Hello`, then the ping and the pong.
    assert!(w.carry(second, 1) && w.carry(second, 0));
    while w.carry(first, 0) | w.carry(first, 1) {}
    assert_eq!(w.refused, [[], []], "a simultaneous dial emits no refusal");
    w.ends[0].shutdown(w.now);
    w.after(0);
    while w.carry(first, 0) | w.carry(first, 1) {}
    assert_eq!(w.reported[1], [Report::Up(peer("a", 5)), Report::Down(peer("a", 5))]);
    w.settle();
    assert_eq!(w.superseded, [None, None]);
    assert_eq!(w.refused, [[], []]);
}

#[test]
fn hazard_10_restart_before_the_old_incarnation_is_down() {
    // The observer is the follower in one case and the leader in the other.
    for (name, reborn) in [("b", "a"), ("b", "c")] {
        let mut w = World::new(&[peer(name, 1), peer(reborn, 5), peer(reborn, 6)]);
        let old = w.open(0, 1);
        w.settle();
        w.send(1, 0, Lane::Data, 1);
        // The old incarnation has died unnoticed, with one frame still in flight.
        w.connections.get_mut(&old).unwrap().directions[0].dead = true;
        w.open(0, 2);
        for _ in 0..20 {
            for raw in w.connections.keys().copied().filter(|raw| *raw != old).collect::<Vec<_>>() {
                w.carry(raw, 0);
                w.carry(raw, 1);
            }
        }
        w.carry(old, 1);
        w.send(2, 0, Lane::Data, 2);
        w.settle();
        assert_eq!(
            w.reported[0],
            [
                Report::Up(peer(reborn, 5)),
                Report::Down(peer(reborn, 5)),
                Report::Up(peer(reborn, 6)),
                Report::Frame(Lane::Data, 2)
            ]
        );
    }
}

#[test]
fn hazard_10_restart_with_a_clock_that_went_back() {
    for reborn in ["a", "c"] {
        // The old connection is either silently dead or known to be closed.
        for dead in [true, false] {
            let mut w = World::new(&[peer("b", 1), peer(reborn, 5), peer(reborn, 3)]);
            let old = w.open(0, 1);
            w.settle();
            w.cut(old, [!dead, false]);
            w.open(0, 2);
            w.pass(600 * MS);
            assert_eq!(w.ends[2].me().incarnation.get(), 6, "raised above the known incarnation 5");
            w.open(0, 2);
            w.pass(10 * MS);
            let ups: Vec<&Report> =
                w.reported[0].iter().filter(|t| matches!(t, Report::Up(_) | Report::Down(_))).collect();
            assert_eq!(
                ups,
                [&Report::Up(peer(reborn, 5)), &Report::Down(peer(reborn, 5)), &Report::Up(peer(reborn, 6))],
                "{dead}"
            );
        }
    }
}

#[test]
fn hazard_10_a_lower_incarnation_known_to_others_is_accepted_unchanged() {
    let mut w = World::new(&[peer("b", 1), peer("c", 5), peer("c", 3)]);
    let old = w.open(0, 1);
    w.settle();
    w.cut(old, [false, true]);
    w.ends[2].settle();
    w.open(0, 2);
    w.pass(600 * MS);
    assert_eq!(w.reported[0][1..], [Report::Suspect, Report::Down(peer("c", 5)), Report::Up(peer("c", 3))]);
}

#[test]
fn hazard_11_two_live_nodes_of_one_name() {
    for twin in ["a", "c"] {
        for (incarnation, fixed) in [(4, true), (4, false), (5, false)] {
            let mut w = World::new(&[peer("b", 1), peer(twin, 5), peer(twin, incarnation)]);
            if fixed {
                w.ends[2].settle();
            }
            w.open(0, 1);
            w.settle();
            w.open(0, 2);
            w.settle();
            assert_eq!(w.reported[0], [Report::Up(peer(twin, 5))], "the live node keeps its session");
            assert_eq!(w.superseded[2], Incarnation::new(5), "the newcomer learns the holder's incarnation");
            assert!(w.ends[1].is_up(&peer("b", 1)));
        }
    }
    // Two nodes with the same name connect to each other.
    let mut w = World::new(&[peer("a", 4), peer("a", 5)]);
    w.open(0, 1);
    w.settle();
    assert_eq!(w.superseded, [Incarnation::new(5), None]);
}

#[test]
fn bc_23_a_half_open_connection_does_not_block_the_next() {
    for first_to_see in [0, 1] {
        let mut w = World::new(&[peer("a", 1), peer("b", 2)]);
        let old = w.open(0, 1);
        w.settle();
        w.cut(old, [first_to_see == 0, first_to_see == 1]);
        w.open(0, 1);
        w.pass(600 * MS);
        assert!(w.send(0, 1, Lane::Data, 1) && w.send(1, 0, Lane::Data, 2));
        w.settle();
        assert_eq!((w.frames(0), w.frames(1)), (vec![2], vec![1]));
        assert!(!w.reported.iter().flatten().any(|t| matches!(t, Report::Down(_))), "the same session");
    }
}

#[test]
fn two_connections_at_once_give_one_link() {
    for seed in 0..200 {
        let mut rng = SplitMix64::seed_from_u64(seed);
        let mut w = World::new(&[peer("a", 1), peer("b", 2)]);
        let raws = [w.open(0, 1), w.open(1, 0)];
        for _ in 0..100 {
            let pick = rng.next_u64();
            w.carry(raws[(pick & 1) as usize], (pick >> 1 & 1) as usize);
        }
        w.pass(600 * MS);
        assert!(w.send(0, 1, Lane::Data, 1));
        w.settle();
        assert_eq!(w.reported[0], [Report::Up(peer("b", 2))], "seed {seed}");
        assert_eq!(w.reported[1], [Report::Up(peer("a", 1)), Report::Frame(Lane::Data, 1)], "seed {seed}");
        let held = w.connections.values().filter(|c| c.held == [true, true]).count();
        assert_eq!(held, 1, "the redundant connection is closed");
        // A further connection arrives once the link exists.
        w.open(0, 1);
        w.pass(600 * MS);
        assert_eq!(w.superseded, [None, None], "seed {seed}: a node must not supersede itself");
        assert_eq!(w.connections.values().filter(|c| c.held == [true, true]).count(), 1);
        assert_eq!(w.reported[0].len(), 1, "seed {seed}: {:?}", w.reported[0]);
    }
}
