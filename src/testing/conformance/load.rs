//! Numbered frames: the load that the rules send, and the checks of its arrival.

use tokio::task::JoinHandle;

use super::nodes::Node;
use super::{Log, Seen, Verdict};
use crate::transport::{Frame, Lane, SendError};
use crate::types::Peer;

/// Builds a frame whose head holds the sender's tag and a sequence number.
pub(super) fn numbered(lane: Lane, tag: u8, number: u64) -> Frame {
    let mut head = vec![tag];
    head.extend_from_slice(&number.to_le_bytes());
    // Vary the length of the body, including zero.
    let body = vec![number as u8; (number % 7) as usize * 3];
    Frame::new(lane, head, body)
}

/// Returns the tag and the sequence number of a frame built by [`numbered`].
pub(super) fn read_number(frame: &Frame) -> Option<(u8, u64)> {
    let (tag, number) = frame.head.split_first()?;
    let number = number.get(..8)?.try_into().ok()?;
    Some((*tag, u64::from_le_bytes(number)))
}

/// Returns the sequence numbers received from `peer` with this tag on this lane, in order of arrival.
pub(super) fn numbers(log: &Log, peer: &Peer, lane: Lane, tag: u8) -> Vec<u64> {
    let read = log.events.iter().filter_map(|(_, seen)| match seen {
        Seen::Frame(from, frame) if from == peer && frame.lane == lane => read_number(frame),
        _ => None,
    });
    read.filter(|(theirs, _)| *theirs == tag).map(|(_, number)| number).collect()
}

/// Checks that exactly the frames `0..count` arrived, in order and unchanged.
pub(super) fn in_order(at: &Node, from: &Peer, lane: Lane, tag: u8, count: u64) -> Verdict {
    let got = at.recorder.with(|log| numbers(log, from, lane, tag));
    for (place, number) in (0_u64..).zip(&got) {
        if place != *number {
            return Err(format!("{}: {lane:?} of {from}, task {tag}: {number} came in place {place}", at.me));
        }
    }
    if got.len() as u64 != count {
        return Err(format!("{}: {lane:?} of {from}, task {tag}: {} of {count} arrived", at.me, got.len()));
    }
    at.recorder.with(|log| {
        for (_, seen) in &log.events {
            let Seen::Frame(_, frame) = seen else { continue };
            if let Some((tag, number)) = read_number(frame) {
                if *frame != numbered(frame.lane, tag, number) {
                    return Err(format!("{}: frame {number} of task {tag} arrived corrupted", at.me));
                }
            }
        }
        Ok(())
    })
}

/// Sends `count` numbered frames. Every second one tries `try_send` first.
fn spawn_numbered(from: &Node, to: &Peer, lane: Lane, tag: u8, count: u64) -> JoinHandle<Verdict> {
    let from = from.clone();
    let to = to.clone();
    tokio::spawn(async move {
        for number in 0..count {
            let mut frame = numbered(lane, tag, number);
            if number % 2 == 0 {
                match from.try_send(&to, frame) {
                    Ok(()) => continue,
                    Err(SendError::Busy(back)) => frame = back,
                    Err(error) => return Err(format!("{}: try_send to {to} failed: {error:?}", from.me)),
                }
            }
            from.must_send(&to, frame).await?;
            if number % 64 == 63 {
                tokio::task::yield_now().await;
            }
        }
        Ok(())
    })
}

/// Waits for a sender task. A panic in the task counts as a violation.
pub(super) async fn join(task: JoinHandle<Verdict>) -> Verdict {
    task.await.unwrap_or_else(|error| Err(format!("a sender task failed: {error}")))
}

/// The lane and tag of each sender task in one direction of a load test.
const LOAD: [(Lane, u8); 4] = [(Lane::Control, 1), (Lane::Data, 2), (Lane::Data, 3), (Lane::Bulk, 4)];

/// Starts the sender tasks of [`LOAD`], each of which sends `count` numbered frames.
pub(super) fn spawn_load(from: &Node, to: &Peer, count: u64) -> Vec<JoinHandle<Verdict>> {
    LOAD.iter().map(|(lane, tag)| spawn_numbered(from, to, *lane, *tag, count)).collect()
}

/// Waits for the frames of [`spawn_load`], and checks that each task's frames have arrived in order.
pub(super) async fn load_arrived(at: &Node, from: &Peer, count: u64) -> Verdict {
    let total = LOAD.len() * usize::try_from(count).unwrap_or(usize::MAX);
    at.recorder.until(&format!("{total} frames of {from}"), |log| log.frames_from(from) >= total).await?;
    for (lane, tag) in LOAD {
        in_order(at, from, lane, tag, count)?;
    }
    Ok(())
}

/// Sends one frame on each lane in both directions, to check that a link works.
pub(super) async fn exchange(a: &Node, b: &Node, tag: u8) -> Verdict {
    for (from, to) in [(a, b), (b, a)] {
        for lane in Lane::ALL {
            from.must_send(&to.me, numbered(lane, tag, 0)).await?;
        }
    }
    for (from, to) in [(a, b), (b, a)] {
        to.recorder
            .until(&format!("the exchange {tag} with {}", from.me), |log| {
                Lane::ALL.into_iter().all(|lane| numbers(log, &from.me, lane, tag) == [0])
            })
            .await?;
    }
    Ok(())
}
