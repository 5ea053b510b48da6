//! What the caches of a scope have to say to one peer, in order, for one session with it.
//!
//! Whoever has something to say writes it down while it holds the lock of the shard that says it, so that the order of a
//! shard's messages is the order of its steps. Frames are sent afterwards, under no lock; messages that wait together travel
//! together. One caller among many lets the others say theirs first ([`Outbound::flush_soon`]). When the transport has no
//! room, the peer's sender task goes on.

use std::collections::VecDeque;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use bytes::Bytes;
use tokio::sync::Notify;

use super::MAX_CACHES;
use crate::bounded_yield::BoundedYield;
use crate::cache::node::codec::body::BodyWriter;
use crate::cache::node::{Message, codec};
use crate::driver::Driver;
use crate::driver::session::Session;
use crate::sync::Mutex;
use crate::transport::{Frame, Lane, SendError};
use crate::types::Peer;
use crate::wire::capabilities::Capabilities;
use crate::wire::{self, CacheHead};

/// No further message goes into a frame that has so many bytes.
const FRAME_BYTES: usize = codec::MAX_MESSAGES;
/// What a frame may have besides its largest message: those before it, and what names and numbers take.
pub(super) const FRAME_REST: usize = 2 * FRAME_BYTES;
/// So many bytes of operations and answers may wait for one peer. Beyond, forwarded operations and reads are refused as
/// busy: a peer that takes little must not make this node keep all that is asked of it, or that it asks.
const BUDGET: usize = 64 << 20;
/// Room for the first messages of a frame, so that a short one does not grow byte by byte.
const BODY_BYTES: usize = 512;
/// A queue that is empty keeps room for so many messages.
const KEPT_ROOM: usize = 128;

/// A frame that is being filled.
struct Filling {
    head: Bytes,
    body: BodyWriter,
    /// See [`Message::payload_len`].
    weight: usize,
}

#[derive(Default)]
struct Queue {
    waiting: VecDeque<Filling>,
    /// How long the last bodies have become: the next one gets as much room.
    length: usize,
    /// Found no room; the sender task takes it.
    blocked: Option<Frame>,
    /// Somebody makes and sends frames, and looks again before it stops.
    sending: bool,
    /// The session is over.
    over: bool,
}

/// The queues to one peer in one session, one for each lane that caches use.
#[derive(Default)]
pub(super) struct Outbound {
    /// The peer's capabilities once it has answered, for the caches that are opened later.
    pub(super) capabilities: OnceLock<Capabilities>,
    control: Mutex<Queue>,
    bulk: Mutex<Queue>,
    /// What the messages that wait weigh together.
    weight: AtomicUsize,
    /// Something waits for [`Outbound::gathered`].
    gathers: AtomicBool,
    gather: Notify,
    /// Wake the sender of a lane when the transport has refused a frame.
    control_blocked: Notify,
    bulk_blocked: Notify,
}

impl Queue {
    /// Before all that has come since.
    fn put_back(&mut self, mut rest: VecDeque<Filling>) {
        if !self.over {
            rest.append(&mut self.waiting);
            self.waiting = rest;
        }
    }
}

impl Outbound {
    /// Caches say nothing on the data lane.
    fn queue(&self, lane: Lane) -> &Mutex<Queue> {
        match lane {
            Lane::Control => &self.control,
            Lane::Data | Lane::Bulk => &self.bulk,
        }
    }

    /// Whether so much waits for the peer that nothing more is taken on for it.
    pub(super) fn is_full(&self) -> bool {
        self.weight.load(Ordering::Relaxed) >= BUDGET
    }

    /// Writes a message down behind what waits, for the frame with this head if there is room in it.
    pub(super) fn push(&self, lane: Lane, head: &Bytes, shard: u8, message: &Message) {
        let weight = message.payload_len();
        let mut queue = self.queue(lane).lock();
        if queue.over {
            return;
        }
        self.weight.fetch_add(weight, Ordering::Relaxed);
        let length = match queue.waiting.back_mut() {
            Some(last) if last.head == *head && last.body.len() < FRAME_BYTES => {
                last.weight += weight;
                last.body.add(shard, message)
            }
            _ => {
                let mut body = BodyWriter::with_capacity(queue.length.clamp(BODY_BYTES, FRAME_BYTES));
                queue.length -= queue.length / 8;
                let length = body.add(shard, message);
                queue.waiting.push_back(Filling { head: head.clone(), body, weight });
                length
            }
        };
        queue.length = queue.length.max(length);
    }

    /// The peer has spoken of a cache that is not open here. It is told once, until it is told something else of it; and
    /// if it speaks of more caches than it can have, and hears nothing, it is told of those only.
    pub(super) fn push_not_open(&self, lane: Lane, cache: String) {
        let Some(messages) = wire::encode_cache(&CacheHead::Messages { cache: cache.clone() }) else {
            return;
        };
        let Some(head) = wire::encode_cache(&CacheHead::NotOpen { cache }) else { return };
        let mut queue = self.queue(lane).lock();
        let last = queue.waiting.iter().rfind(|waits| waits.head == head || waits.head == messages);
        if queue.over || last.is_some_and(|last| last.head == head) {
            return;
        }
        if queue.waiting.iter().filter(|waits| waits.body.len() == 0).count() < MAX_CACHES {
            queue.waiting.push_back(Filling { head, body: BodyWriter::with_capacity(0), weight: 0 });
        }
    }

    /// The session is over: what waits is lost, as what is in flight is.
    pub(super) fn end(&self) {
        for queue in [&self.control, &self.bulk] {
            let waiting = {
                let mut queue = queue.lock();
                queue.over = true;
                (std::mem::take(&mut queue.waiting), queue.blocked.take())
            };
            drop(waiting);
        }
    }

    /// Sends what waits when the tasks that are ready now have had their turn: they are about to add to it.
    pub(super) fn flush_soon(&self) {
        if !self.gathers.swap(true, Ordering::AcqRel) {
            self.gather.notify_one();
        }
    }

    /// Runs for the whole session: flushes on request, and sends the frames that the transport had no capacity for.
    pub(super) async fn run(&self, driver: &Driver, session: &Session) {
        tokio::join!(
            self.flush_on_request(driver, &session.peer),
            self.send_blocked(driver, session, Lane::Control),
            self.send_blocked(driver, session, Lane::Bulk),
        );
    }

    async fn flush_on_request(&self, driver: &Driver, peer: &Peer) {
        let mut turn = BoundedYield::new();
        loop {
            self.gather.notified().await;
            turn.yield_now().await;
            // Reset before the flush: a later message is either sent by it or requests another.
            self.gathers.swap(false, Ordering::AcqRel);
            self.flush(driver, peer);
        }
    }

    async fn send_blocked(&self, driver: &Driver, session: &Session, lane: Lane) {
        loop {
            while let Some(frame) = self.take(lane) {
                if !session.send(driver, frame).await {
                    return;
                }
                self.sent(lane);
            }
            self.blocked(lane).notified().await;
        }
    }

    fn blocked(&self, lane: Lane) -> &Notify {
        match lane {
            Lane::Control => &self.control_blocked,
            Lane::Data | Lane::Bulk => &self.bulk_blocked,
        }
    }

    /// Sends what waits, as far as there is room.
    pub(super) fn flush(&self, driver: &Driver, peer: &Peer) {
        for lane in [Lane::Control, Lane::Bulk] {
            while let Some(batch) = self.claim(lane) {
                if !self.send_batch(driver, peer, lane, batch) {
                    self.blocked(lane).notify_one();
                    break;
                }
            }
        }
    }

    fn send_batch(&self, driver: &Driver, peer: &Peer, lane: Lane, mut batch: VecDeque<Filling>) -> bool {
        while let Some(frame) = self.next_frame(lane, &mut batch) {
            match driver.try_send(peer, frame) {
                Ok(()) => {}
                Err(SendError::Busy(frame) | SendError::NoLink(frame)) => {
                    let mut queue = self.queue(lane).lock();
                    queue.put_back(batch);
                    queue.blocked = Some(frame).filter(|_| !queue.over);
                    queue.sending = false;
                    return false;
                }
                Err(SendError::TooLarge(frame)) => driver.refused_as_too_large(peer, &frame),
            }
        }
        let mut queue = self.queue(lane).lock();
        queue.sending = false;
        if queue.waiting.capacity() == 0 && batch.capacity() <= KEPT_ROOM {
            queue.waiting = batch;
        }
        true
    }

    /// All that waits, for one who then sends.
    fn claim(&self, lane: Lane) -> Option<VecDeque<Filling>> {
        let mut queue = self.queue(lane).lock();
        if queue.over || queue.sending || queue.blocked.is_some() || queue.waiting.is_empty() {
            return None;
        }
        queue.sending = true;
        Some(std::mem::take(&mut queue.waiting))
    }

    /// The next frame, for the sender task; [`Outbound::sent`] has to follow.
    fn take(&self, lane: Lane) -> Option<Frame> {
        let mut batch = {
            let mut queue = self.queue(lane).lock();
            if queue.over || queue.sending {
                return None;
            }
            if let Some(frame) = queue.blocked.take() {
                queue.sending = true;
                return Some(frame);
            }
            if queue.waiting.is_empty() {
                return None;
            }
            queue.sending = true;
            std::mem::take(&mut queue.waiting)
        };
        let frame = self.next_frame(lane, &mut batch);
        let mut queue = self.queue(lane).lock();
        queue.put_back(batch);
        queue.sending = frame.is_some();
        frame
    }

    fn sent(&self, lane: Lane) {
        self.queue(lane).lock().sending = false;
    }

    fn next_frame(&self, lane: Lane, batch: &mut VecDeque<Filling>) -> Option<Frame> {
        let Filling { head, body, weight } = batch.pop_front()?;
        self.weight.fetch_sub(weight, Ordering::Relaxed);
        Some(Frame::new(lane, head, body.finish()))
    }
}

#[cfg(test)]
mod tests {
    use super::super::shards::SHARDS;
    use super::*;
    use crate::cache::node::CacheMessage;
    use crate::cache::node::codec::body::Body;
    use crate::cache::operation::{Outcome, Reply};
    use crate::record;

    fn head(cache: &str) -> Bytes {
        wire::encode_cache(&CacheHead::Messages { cache: cache.into() }).unwrap()
    }

    fn shards_of(frame: &Frame) -> Vec<u8> {
        let mut shards = Vec::new();
        Body::new(&frame.body, SHARDS).unwrap().decode(|shard, _| shards.push(shard));
        shards
    }

    fn say(out: &Outbound, lane: Lane, cache: &str, shard: u8) {
        out.push(lane, &head(cache), shard, &CacheMessage::Bye.into());
    }

    #[test]
    fn messages_travel_together_and_keep_their_order() {
        let out = Outbound::default();
        [3, 3, 0, 3].into_iter().for_each(|shard| say(&out, Lane::Control, "one", shard));
        say(&out, Lane::Control, "other", 1);
        out.push_not_open(Lane::Control, "third".into());
        say(&out, Lane::Control, "one", 1);
        let mut batch = out.claim(Lane::Control).unwrap();
        let frame = out.next_frame(Lane::Control, &mut batch).unwrap();
        assert_eq!(shards_of(&frame), [3, 3, 0, 3]);
        let heads: Vec<_> = std::iter::from_fn(|| out.next_frame(Lane::Control, &mut batch))
            .map(|frame| wire::decode(&frame).unwrap())
            .collect();
        let of = |cache: &str| wire::Incoming::Cache(CacheHead::Messages { cache: cache.into() });
        let third = wire::Incoming::Cache(CacheHead::NotOpen { cache: "third".into() });
        assert_eq!(heads, [of("other"), third, of("one")]);
    }

    #[test]
    fn a_frame_that_is_full_gets_nothing_more() {
        let (out, head) = (Outbound::default(), head("c"));
        let text = "x".repeat(FRAME_BYTES / 2);
        let large = || CacheMessage::Answer {
            request: 1,
            attempt: 1,
            result: Ok(Reply { outcome: Outcome::Records(vec![record![text.clone()]]), version: None }),
        };
        (0..5).for_each(|_| out.push(Lane::Bulk, &head, 0, &large().into()));
        let mut batch = out.claim(Lane::Bulk).unwrap();
        let frames = std::iter::from_fn(|| out.next_frame(Lane::Bulk, &mut batch));
        let counts: Vec<_> = frames.map(|frame| shards_of(&frame).len()).collect();
        assert_eq!(counts, [2, 2, 1]);
        assert_eq!(out.weight.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn what_waits_is_lost_with_its_session() {
        let out = Outbound::default();
        say(&out, Lane::Bulk, "c", 1);
        out.end();
        say(&out, Lane::Bulk, "c", 1);
        assert!(out.take(Lane::Bulk).is_none() && out.claim(Lane::Bulk).is_none());
    }

    // Catches: an answer for every name that a peer makes up while it reads none
    #[test]
    fn a_peer_hears_once_that_a_cache_is_not_open() {
        let out = Outbound::default();
        let waiting = || out.control.lock().waiting.len();
        (0..3).for_each(|_| out.push_not_open(Lane::Control, "a".into()));
        assert_eq!(waiting(), 1);
        // opened and closed again meanwhile
        say(&out, Lane::Control, "a", 1);
        (0..3).for_each(|_| out.push_not_open(Lane::Control, "a".into()));
        assert_eq!(waiting(), 3);
        (0..2 * MAX_CACHES).for_each(|name| out.push_not_open(Lane::Control, name.to_string()));
        assert_eq!(waiting(), MAX_CACHES + 1);
    }

    // Catches: a queue without a bound
    #[test]
    fn a_peer_that_takes_nothing_is_full_until_it_takes_something() {
        let (out, head) = (Outbound::default(), head("c"));
        let text = "x".repeat(BUDGET / 2);
        let result = Ok(Reply { outcome: Outcome::Records(vec![record![text]]), version: None });
        let heavy = CacheMessage::Answer { request: 1, attempt: 1, result }.into();
        out.push(Lane::Bulk, &head, 0, &heavy);
        assert!(!out.is_full());
        out.push(Lane::Control, &head, 0, &heavy);
        assert!(out.is_full());
        assert!(out.take(Lane::Bulk).is_some());
        assert!(!out.is_full());
    }

    #[test]
    fn one_at_a_time_sends_so_that_the_order_stays() {
        let out = Outbound::default();
        say(&out, Lane::Control, "a", 1);
        say(&out, Lane::Control, "b", 1);
        assert!(out.take(Lane::Control).is_some());
        assert!(out.take(Lane::Control).is_none() && out.claim(Lane::Control).is_none(), "one is on its way");
        out.sent(Lane::Control);
        assert_eq!(out.claim(Lane::Control).unwrap().len(), 1);
        assert!(out.take(Lane::Bulk).is_none());
    }
}
