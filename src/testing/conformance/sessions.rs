//! The rules about the end of a session: crashes, cuts, restarts and replaced sessions.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::watch;

use super::frames::no_link;
use super::load::{exchange, in_order, join, load_arrived, numbered, numbers, read_number, spawn_load};
use super::nodes::{Node, Nodes, linked};
use super::{Harness, Seen, Verdict};
use crate::runtime::sync::Mutex;
use crate::transport::{Lane, SendError};
use crate::types::Peer;

/// Checks that a node that shuts down is reported down after its last delivered frame, and that the delivered
/// frames are a prefix of those sent.
pub async fn down_after_the_last_frame(harness: &dyn Harness) -> Verdict {
    let nodes = Nodes::new(harness);
    let (a, b) = nodes.pair().await?;
    let count = 300;
    for task in spawn_load(&b, &a.me, count) {
        join(task).await?;
    }
    load_arrived(&a, &b.me, count).await?;
    // The node shuts down right after these are accepted. Some may be lost, but none may arrive after the
    // report that it is down.
    for number in 0..100 {
        b.must_send(&a.me, numbered(Lane::Data, 9, number)).await?;
    }
    b.shutdown().await?;
    a.recorder.until(&format!("{} down", b.me), |log| log.downs_of(&b.me) == 1).await?;
    let late = a.recorder.with(|log| numbers(log, &b.me, Lane::Data, 9));
    in_order(&a, &b.me, Lane::Data, 9, late.len() as u64)?;
    match a.try_send(&b.me, numbered(Lane::Data, 0, 0)) {
        Err(SendError::NoLink(_)) => {}
        other => return Err(format!("a send to a peer that is down returned {other:?}")),
    }
    // The recorder would flag a late frame during this exchange, which also shows that other links work.
    let c = nodes.start("c").await?;
    linked(&a, &c).await?;
    exchange(&a, &c, 10).await?;
    nodes.finish().await
}

/// Checks that a crashed node is reported down by all others.
pub async fn crash_is_down_for_the_others(harness: &dyn Harness) -> Verdict {
    let nodes = Nodes::new(harness);
    let (a, b) = nodes.pair().await?;
    let c = nodes.start("c").await?;
    linked(&a, &c).await?;
    linked(&b, &c).await?;
    exchange(&a, &b, 1).await?;
    if nodes.crash(&b).await.is_err() {
        harness.skipped("crash_is_down_for_the_others", "no crash");
        return nodes.finish().await;
    }
    for other in [&a, &c] {
        other.recorder.until(&format!("{} down", b.me), |log| log.downs_of(&b.me) == 1).await?;
    }
    exchange(&a, &c, 2).await?;
    nodes.finish().await
}

/// Checks that two separated nodes both report the other down, and that the link works again after healing.
pub async fn cut_is_down_for_both(harness: &dyn Harness) -> Verdict {
    let nodes = Nodes::new(harness);
    let (a, b) = nodes.pair().await?;
    exchange(&a, &b, 1).await?;
    if harness.cut("a", "b").await.is_err() {
        harness.skipped("cut_is_down_for_both", "no cut");
        return nodes.finish().await;
    }
    a.recorder.until(&format!("{} down", b.me), |log| log.downs_of(&b.me) == 1).await?;
    b.recorder.until(&format!("{} down", a.me), |log| log.downs_of(&a.me) == 1).await?;
    if harness.heal("a", "b").await.is_err() {
        harness.skipped("cut_is_down_for_both", "no heal");
        return nodes.finish().await;
    }
    a.recorder.until(&format!("{} up again", b.me), |log| log.ups_of(&b.me) == 2).await?;
    b.recorder.until(&format!("{} up again", a.me), |log| log.ups_of(&a.me) == 2).await?;
    exchange(&a, &b, 2).await?;
    nodes.finish().await
}

/// Checks that a frame accepted before a link went down does not arrive in the next session.
pub async fn nothing_of_a_closed_session_in_the_next(harness: &dyn Harness) -> Verdict {
    let nodes = Nodes::new(harness);
    let (a, b) = nodes.pair().await?;
    if harness.cut("a", "b").await.is_err() {
        harness.skipped("nothing_of_a_closed_session_in_the_next", "no cut");
        return nodes.finish().await;
    }
    for (from, to) in [(&a, &b), (&b, &a)] {
        for number in 0..200 {
            for lane in Lane::ALL {
                // The transport keeps these in case the link returns within the grace, which it will not.
                let _ = from.try_send(&to.me, numbered(lane, 1, number));
            }
        }
    }
    a.recorder.until(&format!("{} down", b.me), |log| log.downs_of(&b.me) == 1).await?;
    b.recorder.until(&format!("{} down", a.me), |log| log.downs_of(&a.me) == 1).await?;
    if harness.heal("a", "b").await.is_err() {
        harness.skipped("nothing_of_a_closed_session_in_the_next", "no heal");
        return nodes.finish().await;
    }
    a.recorder.until(&format!("{} up again", b.me), |log| log.ups_of(&b.me) == 2).await?;
    b.recorder.until(&format!("{} up again", a.me), |log| log.ups_of(&a.me) == 2).await?;
    exchange(&a, &b, 2).await?;
    for (at, from) in [(&a, &b), (&b, &a)] {
        at.recorder.with(|log| {
            let mut ups = 0;
            for (_, seen) in &log.events {
                match seen {
                    Seen::Up(peer) if *peer == from.me => ups += 1,
                    Seen::Frame(peer, frame)
                        if *peer == from.me
                            && ups > 1
                            && read_number(frame).is_some_and(|(tag, _)| tag == 1) =>
                    {
                        return Err(format!("{}: a frame of the closed session with {peer} arrived", at.me));
                    }
                    _ => {}
                }
            }
            Ok(())
        })?;
    }
    nodes.finish().await
}

/// Checks that a frame sent to one incarnation does not reach the next, even under continuous load.
pub async fn nothing_for_an_earlier_life_reaches_the_next(harness: &dyn Harness) -> Verdict {
    let nodes = Nodes::new(harness);
    let (a, b) = nodes.pair().await?;
    let load = {
        let a = a.clone();
        let old = b.me.clone();
        tokio::spawn(async move {
            for number in 0_u64.. {
                match a.send(&old, numbered(Lane::Data, 1, number)).await {
                    Ok(()) => {}
                    Err(SendError::NoLink(_)) => break,
                    Err(error) => return Err(format!("a send to {old} failed with {error:?}")),
                }
                tokio::task::yield_now().await;
            }
            Ok(())
        })
    };
    b.recorder.until("the first frames of the load", |log| log.frames_from(&a.me) > 100).await?;
    if nodes.crash(&b).await.is_err() {
        b.shutdown().await?;
    }
    let restarted = nodes.start("b").await?;
    linked(&a, &restarted).await?;
    join(load).await?;
    exchange(&a, &restarted, 2).await?;
    let strays = restarted.recorder.with(|log| numbers(log, &a.me, Lane::Data, 1));
    if !strays.is_empty() {
        return Err(format!("{} got {} frames that were sent to {}", restarted.me, strays.len(), b.me));
    }
    if restarted.me.incarnation <= b.me.incarnation {
        return Err(format!("{} restarted without a higher incarnation as {}", b.me, restarted.me));
    }
    nodes.finish().await
}

/// Checks that a send from inside `peer_down` returns `NoLink`, although the next session may already exist.
pub async fn no_link_while_down_is_reported(harness: &dyn Harness) -> Verdict {
    let nodes = Nodes::new(harness);
    let (a, b) = nodes.pair().await?;
    let transport = Arc::downgrade(&b.transport);
    let probe = move |seen: &Seen| {
        let Seen::Down(peer) = seen else { return Ok(()) };
        let Some(transport) = transport.upgrade() else { return Ok(()) };
        match transport.try_send(peer, numbered(Lane::Data, 7, 0)) {
            Err(SendError::NoLink(_)) => Ok(()),
            other => Err(format!("a send to {peer} from inside its peer_down returned {other:?}")),
        }
    };
    let _ = b.recorder.probe.set(Box::new(probe));
    exchange(&a, &b, 1).await?;
    if harness.cut_seen_by("a", "b").await.is_err() {
        harness.skipped("no_link_while_down_is_reported", "no cut that one end sees; a shutdown instead");
        a.shutdown().await?;
        b.recorder.until(&format!("{} down", a.me), |log| log.downs_of(&a.me) == 1).await?;
        return nodes.finish().await;
    }
    a.recorder.until(&format!("{} down", b.me), |log| log.downs_of(&b.me) == 1).await?;
    harness.heal("a", "b").await.map_err(|_| "a harness that cuts must heal".to_owned())?;
    b.recorder.until(&format!("{} up again", a.me), |log| log.ups_of(&a.me) == 2).await?;
    a.recorder.until(&format!("{} up again", b.me), |log| log.ups_of(&b.me) == 2).await?;
    exchange(&a, &b, 2).await?;
    let strays = a.recorder.with(|log| numbers(log, &b.me, Lane::Data, 7).len());
    if strays > 0 {
        return Err(format!("{strays} frames arrived that were sent while {} was reported down", a.me));
    }
    nodes.finish().await
}

/// The most times that [`sessions_that_replace_one_another_share_no_frame`] replaces a session.
const MAX_REPLACEMENTS: u64 = 40;
/// After this time, that rule begins no further replacement.
const MAX_REPLACING_TIME: Duration = Duration::from_secs(4);

/// The sender's view of its link, which the probe updates from inside `peer_up` and `peer_down`.
struct SenderSession {
    /// The number of the session, counted from 1.
    number: u64,
    /// The number of the last frame that the transport accepted in this session.
    last_frame: u64,
    is_up: bool,
}

/// Checks that a frame sent between a session's `peer_up` and `peer_down` never arrives in another session,
/// however quickly sessions replace each other.
pub async fn sessions_that_replace_one_another_share_no_frame(harness: &dyn Harness) -> Verdict {
    let nodes = Nodes::new(harness);
    // `b`, which has the higher name, learns of each replacement from the next connection.
    let (a, b) = nodes.pair().await?;
    // Locking this in the probe cannot deadlock, because a transport holds no lock during a report.
    let link = Arc::new(Mutex::new(SenderSession { number: 1, last_frame: 0, is_up: true }));
    let probe = {
        let link = link.clone();
        move |seen: &Seen| {
            let mut link = link.lock();
            match seen {
                Seen::Up(_) => *link = SenderSession { number: link.number + 1, last_frame: 0, is_up: true },
                _ => link.is_up = false,
            }
            Ok(())
        }
    };
    let _ = b.recorder.probe.set(Box::new(probe));
    let (done, stop) = watch::channel(false);
    let sender = std::thread::spawn({
        let b = b.clone();
        let to = a.me.clone();
        let link = link.clone();
        move || {
            while !*stop.borrow() {
                {
                    let mut link = link.lock();
                    let mut frame = numbered(Lane::Data, 1, link.last_frame + 1);
                    frame.body = link.number.to_le_bytes().to_vec().into();
                    if link.is_up && b.try_send(&to, frame).is_ok() {
                        link.last_frame += 1;
                    }
                }
                std::thread::yield_now();
            }
        }
    });
    let mut verdict = Ok(true);
    let began = Instant::now();
    for round in 1..=MAX_REPLACEMENTS {
        if began.elapsed() > MAX_REPLACING_TIME {
            break;
        }
        verdict = replace_session(harness, &a, &b, round).await;
        if verdict != Ok(true) {
            break;
        }
    }
    done.send_replace(true);
    let _ = sender.join();
    if !verdict? {
        harness.skipped("sessions_that_replace_one_another_share_no_frame", "no cut that one end sees");
        return nodes.finish().await;
    }
    sessions_apart(&a, &b.me)?;
    nodes.finish().await
}

/// Makes `a` end the session and waits for the next one. Returns false if the harness cannot do that.
async fn replace_session(harness: &dyn Harness, a: &Node, b: &Node, round: u64) -> Result<bool, String> {
    let downs = usize::try_from(round).unwrap_or(usize::MAX);
    let received = a.recorder.with(|log| log.frames_from(&b.me));
    a.recorder.until("a frame of this session", |log| log.frames_from(&b.me) > received).await?;
    if harness.cut_seen_by("a", "b").await.is_err() {
        return Ok(false);
    }
    a.recorder.until(&format!("{} down", b.me), |log| log.downs_of(&b.me) == downs).await?;
    harness.heal("a", "b").await.map_err(|_| "a harness that cuts must heal".to_owned())?;
    linked(a, b).await?;
    b.recorder.until(&format!("{} up again", a.me), |log| log.ups_of(&a.me) == downs + 1).await?;
    Ok(true)
}

/// Checks that in the nth session at `at`, the frames from `from` are 1, 2, … of the sender's nth session.
fn sessions_apart(at: &Node, from: &Peer) -> Verdict {
    let mut expected_session = 0_u64;
    let mut expected_number = 1_u64;
    at.recorder.with(|log| {
        for (_, seen) in &log.events {
            match seen {
                Seen::Up(peer) if peer == from => {
                    expected_session += 1;
                    expected_number = 1;
                }
                Seen::Frame(peer, frame) if peer == from => {
                    let session = frame.body.get(..8).and_then(|bytes| bytes.try_into().ok());
                    let got = (session.map(u64::from_le_bytes), read_number(frame).map(|(_, number)| number));
                    if got != (Some(expected_session), Some(expected_number)) {
                        let expected = (expected_session, expected_number);
                        return Err(format!("{}: expected {expected:?}, received {got:?}", at.me));
                    }
                    expected_number += 1;
                }
                _ => {}
            }
        }
        Ok(())
    })
}

/// Checks that a send to an earlier incarnation of a connected node returns `NoLink`.
pub async fn earlier_incarnations(harness: &dyn Harness) -> Verdict {
    let nodes = Nodes::new(harness);
    let (a, b) = nodes.pair().await?;
    b.shutdown().await?;
    let restarted = nodes.start("b").await?;
    linked(&a, &restarted).await?;
    let frame = numbered(Lane::Data, 1, 5);
    no_link(a.try_send(&b.me, frame.clone()), &frame, &b.me)?;
    no_link(a.send(&b.me, frame.clone()).await, &frame, &b.me)?;
    exchange(&a, &restarted, 2).await?;
    if restarted.recorder.with(|log| !numbers(log, &a.me, Lane::Data, 1).is_empty()) {
        return Err(format!("{} got a frame that was sent to {}", restarted.me, b.me));
    }
    nodes.finish().await
}
