//! Seeded random runs: mutated packets, and breaks checked against the transport contract.

use super::*;

/// Mutated and random packets in every phase cause no panic, keep the invariants, and do not prevent later
/// connections from forming a link.
#[test]
#[cfg_attr(not(feature = "testing"), ignore = "slow; the feature `testing` runs it")]
fn hazard_22_mutated_packets() {
    for seed in 0..300u64 {
        let mut rng = SplitMix64::seed_from_u64(seed);
        let mut w = World::new(&[peer("a", 1), peer("b", 2)]);
        let mut raw = w.open(0, 1);
        for step in 0..300 {
            let pick = rng.next_u64();
            let side = (pick & 1) as usize;
            if pick >> 1 & 7 == 0 {
                let connection = w.connections.get_mut(&raw).unwrap();
                let direction = &mut connection.directions[side];
                let mut head = direction.packets.front().map_or_else(Vec::new, |p| p.head.to_vec());
                match pick >> 4 & 3 {
                    0 => head.truncate((pick >> 6) as usize % (head.len() + 1)),
                    1 => head = (0..pick >> 6 & 31).map(|_| rng.next_u64() as u8).collect(),
                    2 if !head.is_empty() => {
                        let at = (pick >> 6) as usize % head.len();
                        head[at] ^= 1 << (pick >> 20 & 7);
                    }
                    _ => {
                        head = (0..12).map(|_| rng.next_u64() as u8 & 15).collect();
                    }
                }
                direction.packets.push_front(Packet { head: head.into(), body: Bytes::from_static(&[0; 8]) });
            }
            w.send(side, 1 - side, Lane::ALL[(pick >> 30) as usize % 3], step);
            w.carry(raw, 1 - side);
            w.carry(raw, side);
            if w.connections[&raw].held == [false, false] {
                raw = w.open(0, 1);
            }
        }
        w.cut(raw, [true, true]);
        w.pass(Duration::from_secs(20));
        for end in [0, 1] {
            for other in w.ends[end].peers().cloned().collect::<Vec<_>>() {
                w.ends[end].disconnect(&other, w.now);
            }
            w.after(end);
        }
        // A corrupted `Hello` may have recorded a high incarnation, so reconnect with the highest.
        let later = [peer("a", u64::MAX), peer("b", u64::MAX)];
        let fresh: Vec<Links> =
            later.iter().map(|p| Links::new(p.clone(), terms(), LinkConfig::default())).collect();
        w.ends.extend(fresh);
        w.reported.resize(4, Vec::new());
        w.refused.resize(4, Vec::new());
        w.superseded.resize(4, None);
        w.reports.resize(4, Vec::new());
        w.open(0, 3);
        w.open(2, 1);
        w.pass(Duration::from_secs(1));
        assert!(w.ends[0].is_up(&later[1]) && w.ends[1].is_up(&later[0]), "seed {seed}");
    }
}

/// Checks the transport contract under random breaks, noticed by both ends, one or neither, with short and
/// long pauses. `LINK_SEED` sets the first seed and `LINK_SEEDS` the number of runs.
#[test]
#[cfg_attr(not(feature = "testing"), ignore = "slow; the feature `testing` runs it")]
fn random_breaks_keep_the_contract() {
    let seeds = std::env::var("LINK_SEEDS").ok().and_then(|n| n.parse().ok()).unwrap_or(600);
    let first = std::env::var("LINK_SEED").ok().and_then(|n| n.parse().ok()).unwrap_or(0u64);
    let mut totals = (0, 0, 0);
    for seed in first..first + seeds {
        let (frames, downs, resumed) = one_random_run(seed);
        totals = (totals.0 + frames, totals.1 + downs, totals.2 + resumed);
    }
    println!("frames, downs, resumed: {totals:?}");
    if seeds > 100 {
        assert!(
            totals.0 > 10_000 && totals.1 > 100 && totals.2 > 100,
            "the runs must cover frames, downs and resumptions: {totals:?}"
        );
    }
}

fn one_random_run(seed: u64) -> (usize, usize, u64) {
    let mut rng = SplitMix64::seed_from_u64(seed);
    // Every other run splits its 12-byte frames into four chunks.
    let piece_bytes = if seed.is_multiple_of(2) { usize::MAX } else { 3 };
    let config = LinkConfig { piece_bytes, ..LinkConfig::default() };
    let mut w = World::with(&[peer("a", 1), peer("b", 2)], &config);
    if seed % 4 >= 2 {
        w.ends.iter_mut().for_each(Links::delay_acks);
    }
    let mut value = 0;
    // The values that each end sent, by session and lane.
    let mut sent: [Vec<[Vec<u64>; 3]>; 2] = Default::default();
    for _ in 0..600 {
        let pick = rng.next_u64();
        let side = (pick >> 8 & 1) as usize;
        let raws: Vec<u64> = w.connections.keys().copied().collect();
        let some = raws.get((pick >> 16) as usize % raws.len().max(1)).copied();
        match pick & 63 {
            0..=19 => {
                let lane = Lane::ALL[(pick >> 32) as usize % 3];
                value += 1;
                let session = w.reported[side].iter().filter(|t| matches!(t, Report::Up(_))).count();
                if w.send(side, 1 - side, lane, value) {
                    sent[side].resize(session, Default::default());
                    sent[side][session - 1][lane.index()].push(value);
                }
            }
            20..=49 => {
                for _ in 0..(pick >> 40 & 7) {
                    for raw in raws.iter().rev().take(2) {
                        w.carry(*raw, side);
                    }
                }
            }
            50..=53 => {
                if let Some(raw) = some {
                    let seen = pick >> 50 & 3;
                    w.cut(raw, [seen & 1 == 1, seen & 2 == 2]);
                }
            }
            54..=57 => {
                w.open(side, 1 - side);
            }
            58..=61 => {
                w.now += Duration::from_millis(pick >> 20 & 255);
                w.timeouts();
            }
            62 => w.pass(Duration::from_millis(pick >> 20 & 1023)),
            _ => {
                w.now += Duration::from_millis(pick >> 20 & 4095);
                w.timeouts();
            }
        }
        w.connections.retain(|_, c| c.held != [false, false]);
    }
    // Heal: close every connection, including half-open ones, and open one that stays.
    for raw in w.connections.keys().copied().collect::<Vec<_>>() {
        w.cut(raw, [true, true]);
    }
    w.open(0, 1);
    w.pass(Duration::from_secs(5));
    assert!(w.ends[0].is_linked(&w.ends[1].me().node.clone()), "seed {seed}");
    verify(&w, &sent, seed);
    let frames = w.frames(0).len() + w.frames(1).len();
    let downs = w.reported.iter().flatten().filter(|t| matches!(t, Report::Down(_))).count();
    (frames, downs, w.ends[0].stats().resumed)
}

/// One session as one end saw it: the logical times of `Up` and `Down`, and the frames received per lane.
#[derive(Default)]
struct SessionLog {
    up: u64,
    down: Option<u64>,
    frames: [Vec<u64>; 3],
}

fn session_logs(reports: &[(u64, Report)], seed: u64) -> Vec<SessionLog> {
    let mut session_logs: Vec<SessionLog> = Vec::new();
    let mut suspect = false;
    for (at, reported) in reports {
        let open = session_logs.last().is_some_and(|log| log.down.is_none());
        match reported {
            Report::Up(_) => {
                assert!(!open, "seed {seed}: up twice");
                suspect = false;
                session_logs.push(SessionLog { up: *at, ..SessionLog::default() });
            }
            Report::Down(_) => {
                assert!(open, "seed {seed}: down without up");
                session_logs.last_mut().unwrap().down = Some(*at);
            }
            Report::Suspect | Report::Resumed => {
                assert!(open, "seed {seed}: {reported:?} outside a session");
                assert_eq!(suspect, *reported == Report::Resumed, "seed {seed}: {reported:?} twice");
                suspect = *reported == Report::Suspect;
            }
            Report::Frame(lane, value) => {
                assert!(open, "seed {seed}: a frame outside a session");
                session_logs.last_mut().unwrap().frames[lane.index()].push(*value);
            }
        }
    }
    session_logs
}

fn verify(w: &World, sent: &[Vec<[Vec<u64>; 3]>; 2], seed: u64) {
    let session_logs = [session_logs(&w.reports[0], seed), session_logs(&w.reports[1], seed)];
    for end in [0, 1] {
        let other = 1 - end;
        for (index, log) in session_logs[end].iter().enumerate() {
            // Symmetry: a session that the other end had open when this end reported `Down` must end before
            // this end reports `Up` again.
            let (Some(down), Some(next)) = (log.down, session_logs[end].get(index + 1)) else { continue };
            for theirs in &session_logs[other] {
                if theirs.up < down {
                    assert!(theirs.down.is_some_and(|at| at < next.up), "seed {seed}: not symmetric");
                }
            }
        }
        // The frames received in a session are a prefix of those sent in one session of the other end.
        let mut used = 0;
        for log in &session_logs[end] {
            if log.frames.iter().all(Vec::is_empty) {
                continue;
            }
            let from = (used..sent[other].len()).find(|session| {
                log.frames.iter().zip(&sent[other][*session]).all(|(got, sent)| sent.starts_with(got))
            });
            let Some(from) = from else {
                panic!("seed {seed}: {:?} is not a prefix of any of {:?}", log.frames, sent[other]);
            };
            if log.down.is_none() {
                assert_eq!(log.frames, sent[other][from], "seed {seed}: an open session has lost frames");
            }
            used = from + 1;
        }
        let last_open = session_logs[end].last().is_some_and(|log| log.down.is_none());
        assert!(last_open, "seed {seed}: not linked after healing");
    }
}
