//! The rules about frames: order, size, back-pressure and sends without a link.

use bytes::Bytes;

use super::load::{exchange, join, load_arrived, numbered, numbers, spawn_load};
use super::nodes::Nodes;
use super::{Harness, Seen, Verdict};
use crate::transport::{Frame, Lane, SendError};
use crate::types::{Incarnation, NodeId, Peer};

/// Checks that the frames of a lane arrive in order and exactly once, with several tasks sending on all lanes
/// in both directions.
pub async fn order_per_lane(harness: &dyn Harness) -> Verdict {
    let nodes = Nodes::new(harness);
    let (a, b) = nodes.pair().await?;
    let count = 1500;
    let mut tasks = spawn_load(&a, &b.me, count);
    tasks.extend(spawn_load(&b, &a.me, count));
    for task in tasks {
        join(task).await?;
    }
    load_arrived(&b, &a.me, count).await?;
    load_arrived(&a, &b.me, count).await?;
    nodes.finish().await
}

/// Checks that a frame sent right after `peer_up` arrives only after the receiver's own `peer_up`.
pub async fn up_before_the_first_frame(harness: &dyn Harness) -> Verdict {
    let nodes = Nodes::new(harness);
    let hub = nodes.start("hub").await?;
    for round in 0..10_u8 {
        let name = format!("n{round}");
        let node = nodes.start(&name).await?;
        let first = async {
            node.recorder.until("the hub up", |log| log.is_up(&hub.me)).await?;
            node.must_send(&hub.me, numbered(Lane::Control, round, 0)).await
        };
        let second = async {
            hub.recorder.until("the new node up", |log| log.is_up(&node.me)).await?;
            hub.must_send(&node.me, numbered(Lane::Control, round, 0)).await
        };
        let (first, second) = tokio::join!(first, second);
        first.and(second)?;
        node.recorder.until("a frame of the hub", |log| log.frames_from(&hub.me) == 1).await?;
        hub.recorder.until("a frame of the new node", |log| log.frames_from(&node.me) == 1).await?;
    }
    nodes.finish().await
}

/// Checks that frames of more than 1 MiB and empty frames arrive unchanged.
pub async fn large_and_empty_frames(harness: &dyn Harness) -> Verdict {
    let nodes = Nodes::new(harness);
    let (a, b) = nodes.pair().await?;
    let pattern = |len: usize, seed: usize| -> Vec<u8> {
        (0..len).map(|place| (place.wrapping_mul(31) ^ (place >> 8) ^ seed) as u8).collect()
    };
    for lane in Lane::ALL {
        let sent = [
            Frame::new(lane, pattern(40_000, 1), pattern((1 << 20) + 17, 2)),
            Frame::new(lane, Bytes::new(), Bytes::new()),
            Frame::new(lane, pattern(9, 3), Bytes::new()),
            Frame::new(lane, Bytes::new(), pattern(9, 4)),
            Frame::new(lane, pattern(1, 5), pattern(2 << 20, 6)),
        ];
        for (from, to) in [(&a, &b), (&b, &a)] {
            for frame in &sent {
                from.must_send(&to.me, frame.clone()).await?;
            }
        }
        for (from, to) in [(&a, &b), (&b, &a)] {
            let wanted = sent.len() * (lane.index() + 1);
            let what = format!("{wanted} frames of {}", from.me);
            to.recorder.until(&what, |log| log.frames_from(&from.me) >= wanted).await?;
            let got: Vec<Frame> = to.recorder.with(|log| {
                let frames = log.events.iter().filter_map(|(_, seen)| match seen {
                    Seen::Frame(peer, frame) if *peer == from.me && frame.lane == lane => Some(frame.clone()),
                    _ => None,
                });
                frames.collect()
            });
            if got != sent {
                let lengths: Vec<(usize, usize)> = got.iter().map(|f| (f.head.len(), f.body.len())).collect();
                return Err(format!(
                    "{}: {lane:?} frames arrived corrupted; heads and bodies {lengths:?}",
                    to.me
                ));
            }
        }
    }
    nodes.finish().await
}

/// A transport that accepts this many 16 KiB frames (about 330 MB) without `Busy` counts as unbounded.
const UNBOUNDED_FRAMES: u64 = 20_000;

/// Checks that a stalled receiver makes `try_send` return `Busy` with the frame, on that lane only, and that
/// no frame is lost or reordered once the receiver continues.
pub async fn back_pressure(harness: &dyn Harness) -> Verdict {
    let nodes = Nodes::new(harness);
    let (a, b) = nodes.pair().await?;
    exchange(&a, &b, 1).await?;
    let frozen = harness.freeze("b").await.is_ok();
    if !frozen {
        let flavor = tokio::runtime::Handle::current().runtime_flavor();
        if flavor == tokio::runtime::RuntimeFlavor::CurrentThread {
            harness.skipped("back_pressure", "no freeze, and one thread only");
            return nodes.finish().await;
        }
        b.recorder.shut_gate(true);
    }
    let body = Bytes::from(vec![7; 16 << 10]);
    let frame = |number: u64| {
        let head = numbered(Lane::Data, 2, number).head;
        Frame::new(Lane::Data, head, body.clone())
    };
    let mut accepted = 0;
    let filled = loop {
        match a.try_send(&b.me, frame(accepted)) {
            Ok(()) => accepted += 1,
            Err(SendError::Busy(back)) if back == frame(accepted) => break Ok(()),
            Err(other) => break Err(format!("a full queue returned {other:?} for frame {accepted}")),
        }
        if accepted == UNBOUNDED_FRAMES {
            break Err(format!("{accepted} frames of 16 KiB were accepted and none was taken"));
        }
        if accepted % 64 == 0 {
            tokio::task::yield_now().await;
        }
    };
    let control = a.try_send(&b.me, numbered(Lane::Control, 2, 0));
    if frozen {
        harness.thaw("b").await.map_err(|_| "a harness that freezes must thaw".to_owned())?;
    } else {
        b.recorder.shut_gate(false);
    }
    filled?;
    control.map_err(|error| format!("the control lane is blocked by the data lane: {error:?}"))?;
    let total = accepted + 500;
    for number in accepted..total {
        a.must_send(&b.me, frame(number)).await?;
    }
    // Besides the data frames, `b` receives the control frame above and the three frames of the first exchange.
    b.recorder
        .until(&format!("{total} frames"), |log| log.frames_from(&a.me) as u64 == total + 1 + 3)
        .await?;
    let got = b.recorder.with(|log| numbers(log, &a.me, Lane::Data, 2));
    if !got.iter().copied().eq(0..total) {
        return Err(format!("expected {total} frames in order, received {}", got.len()));
    }
    // All frames are acknowledged or about to be, so capacity for another must return.
    a.must_send(&b.me, frame(total)).await?;
    exchange(&b, &a, 3).await?;
    nodes.finish().await
}

/// Checks that a send to a peer without a link returns `NoLink` with the frame, also before `start` and after
/// `shutdown`.
pub async fn unknown_peers(harness: &dyn Harness) -> Verdict {
    let nodes = Nodes::new(harness);
    let idle = harness.transport("idle").await;
    let (a, b) = nodes.pair().await?;
    let nobody = NodeId::new("nobody").map_err(|error| error.to_string())?;
    let nobody = Peer::new(nobody, Incarnation::MIN);
    let imposter = Peer::new(b.me.node.clone(), b.me.incarnation.next());
    let frame = numbered(Lane::Data, 1, 5);
    for to in [&nobody, &imposter, &a.me] {
        no_link(a.try_send(to, frame.clone()), &frame, to)?;
        no_link(a.send(to, frame.clone()).await, &frame, to)?;
    }
    no_link(idle.try_send(&b.me, frame.clone()), &frame, &b.me)?;
    no_link(idle.send(&b.me, frame.clone()).await, &frame, &b.me)?;
    exchange(&a, &b, 2).await?;
    a.shutdown().await?;
    no_link(a.try_send(&b.me, frame.clone()), &frame, &b.me)?;
    no_link(a.send(&b.me, frame.clone()).await, &frame, &b.me)?;
    nodes.finish().await
}

/// Checks that a send to `to` has failed with `NoLink`, and has returned `frame` unchanged.
pub(super) fn no_link(result: Result<(), SendError>, frame: &Frame, to: &Peer) -> Verdict {
    match result {
        Err(SendError::NoLink(back)) if back == *frame => Ok(()),
        other => Err(format!("a send to {to} returned {other:?}, expected NoLink with the frame")),
    }
}

/// Checks that a connection that breaks briefly under load loses no frame and causes no `peer_down`.
pub async fn blip_loses_nothing(harness: &dyn Harness) -> Verdict {
    let nodes = Nodes::new(harness);
    let (a, b) = nodes.pair().await?;
    let count = 1000;
    let mut tasks = spawn_load(&a, &b.me, count);
    tasks.extend(spawn_load(&b, &a.me, count));
    for wanted in [1, 700, 1900] {
        b.recorder.until(&format!("{wanted} frames"), |log| log.frames_from(&a.me) >= wanted).await?;
        if harness.blip("a", "b").await.is_err() {
            harness.skipped("blip_loses_nothing", "no blip");
            break;
        }
    }
    for task in tasks {
        join(task).await?;
    }
    load_arrived(&b, &a.me, count).await?;
    load_arrived(&a, &b.me, count).await?;
    for (at, from) in [(&a, &b), (&b, &a)] {
        if at.recorder.with(|log| log.downs_of(&from.me)) > 0 {
            return Err(format!("{} reported {} down for a blip", at.me, from.me));
        }
    }
    nodes.finish().await
}
