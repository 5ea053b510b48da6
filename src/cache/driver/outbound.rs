//! The ordered queues of outgoing cache messages for one session with one peer, shared by all caches of a scope.
//!
//! A thread queues a message while it holds the lock of the shard that produced it, so a shard's messages keep
//! the order of its steps. Frames are sent once the shard is unlocked, and messages that are queued together
//! share a frame. With several callers, the flush is deferred until the others have queued their messages
//! ([`Outbound::flush_soon`]). When the transport has no capacity, the peer's sender task takes over.
//!
//! A frame's head names the cache to which its messages belong.
//!
//! Invariant: no frame reaches the transport after [`Outbound::end`] has returned. The transport addresses frames by
//! peer, so a late one would arrive in the next session with the same incarnation.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Notify;

use super::MAX_CACHES;
use crate::cache::node::codec::body::BodyWriter;
use crate::cache::node::{CacheNode, Message, codec};
use crate::config::Zone;
use crate::driver::Driver;
use crate::driver::session::Session;
use crate::runtime::bounded_yield::BoundedYield;
use crate::runtime::sync::Mutex;
use crate::transport::{Frame, Lane, SendError};
use crate::types::Peer;
use crate::wire::capabilities::Capabilities;
use crate::wire::{self, CacheHead};

/// A frame accepts no more messages once it has reached this size.
const FRAME_BYTES: usize = codec::MAX_MESSAGES;
/// The bytes that a frame may need besides its largest message: the earlier messages, names and other fields.
pub(super) const FRAME_OVERHEAD: usize = 2 * FRAME_BYTES;
/// The limit on queued operations and answers for one peer. Above it, forwarded operations and reads fail with
/// `Busy`, so that a slow peer cannot make this node buffer unbounded requests or responses.
const MAX_QUEUED_BYTES: usize = 64 << 20;
/// The minimum initial capacity of a frame body, which saves a short frame from repeated reallocation.
const MIN_BODY_CAPACITY: usize = 512;
/// The largest capacity, in frames, that an empty queue keeps for reuse.
const MAX_IDLE_CAPACITY: usize = 128;

/// A queued frame. The last one in a queue can take more messages.
struct QueuedFrame {
    head: Bytes,
    body: BodyWriter,
    /// The sum of [`Message::payload_len`] over the frame's messages.
    payload_len: usize,
}

#[derive(Default)]
struct Queue {
    frames: VecDeque<QueuedFrame>,
    /// The recent maximum length of a body, used as the initial capacity of the next one.
    capacity_hint: usize,
    /// A frame that the transport refused. The sender task retries it.
    blocked: Option<Frame>,
    /// True while a thread is sending this queue's frames. That thread checks the queue again before it stops.
    sending: bool,
    /// True once the session has ended.
    ended: bool,
}

/// The queues to one peer in one session, one for each lane that caches use.
#[derive(Default)]
pub(super) struct Outbound {
    /// The peer's zone, which each cache learns with the link.
    zone: Option<Zone>,
    /// True if the peer is of release 0.2.0.
    is_older: bool,
    control: Mutex<Queue>,
    bulk: Mutex<Queue>,
    /// True once the session has ended. A lane's flag stays locked while a flush passes its frames to the transport, so
    /// that [`Outbound::end`] waits for the flush. Locked before the lane's queue.
    control_ended: Mutex<bool>,
    bulk_ended: Mutex<bool>,
    /// The payload bytes of the messages in both queues.
    queued_bytes: AtomicUsize,
    /// True from a call of [`Outbound::flush_soon`] until the sender task starts that flush.
    flush_requested: AtomicBool,
    flush_notifier: Notify,
    /// Wake the sender of a lane when the transport has refused a frame.
    control_blocked: Notify,
    bulk_blocked: Notify,
}

impl Queue {
    /// Returns unsent frames to the front of the queue, ahead of those queued since.
    fn put_back(&mut self, mut unsent: VecDeque<QueuedFrame>) {
        if !self.ended {
            unsent.append(&mut self.frames);
            self.frames = unsent;
        }
    }
}

impl Outbound {
    pub(super) fn new(zone: Option<Zone>, capabilities: Capabilities) -> Self {
        Self { zone, is_older: !capabilities.is_current(), ..Self::default() }
    }

    /// Tells a shard that this link to `peer` is up.
    pub(super) fn report_up(&self, node: &mut CacheNode, peer: &Peer, now: Duration) {
        if self.is_older {
            node.handle_older_release(peer);
        }
        node.handle_peer_up(peer, self.zone.as_ref(), now);
    }

    /// Returns the queue of a lane. Caches do not use the data lane.
    fn queue(&self, lane: Lane) -> &Mutex<Queue> {
        match lane {
            Lane::Control => &self.control,
            Lane::Data | Lane::Bulk => &self.bulk,
        }
    }

    fn ended(&self, lane: Lane) -> &Mutex<bool> {
        match lane {
            Lane::Control => &self.control_ended,
            Lane::Data | Lane::Bulk => &self.bulk_ended,
        }
    }

    /// Returns `true` if the queues have reached their limit, so that new requests and read results are
    /// refused.
    pub(super) fn is_full(&self) -> bool {
        self.queued_bytes.load(Ordering::Relaxed) >= MAX_QUEUED_BYTES
    }

    /// Appends a message to the last frame if that has the same head and is not full, or else to a new frame.
    pub(super) fn push(&self, lane: Lane, head: &Bytes, shard: u8, message: &Message) {
        let payload_len = message.payload_len();
        let mut queue = self.queue(lane).lock();
        if queue.ended {
            return;
        }
        self.queued_bytes.fetch_add(payload_len, Ordering::Relaxed);
        let length = match queue.frames.back_mut() {
            Some(last)
                if (std::ptr::eq(&*last.head, &**head) || last.head == *head)
                    && last.body.len() < FRAME_BYTES =>
            {
                last.payload_len += payload_len;
                last.body.add(shard, message)
            }
            _ => {
                // With a margin, because a frame that outgrows its capacity is copied.
                let capacity = queue.capacity_hint + queue.capacity_hint / 4;
                let mut body = BodyWriter::with_capacity(capacity.clamp(MIN_BODY_CAPACITY, FRAME_BYTES));
                queue.capacity_hint -= queue.capacity_hint / 8;
                let length = body.add(shard, message);
                queue.frames.push_back(QueuedFrame { head: head.clone(), body, payload_len });
                length
            }
        };
        queue.capacity_hint = queue.capacity_hint.max(length);
    }

    /// Queues a `NotOpen`, the reply to a peer that has addressed a cache which is not open on this node, unless the
    /// last queued frame for that cache is already one. At most [`MAX_CACHES`] are queued, which bounds the queue for a
    /// peer that names more caches than it can have and reads no replies.
    pub(super) fn push_not_open(&self, lane: Lane, cache: String) {
        let Some(messages) = wire::encode_cache(&CacheHead::Messages { cache: cache.clone() }) else {
            return;
        };
        let Some(head) = wire::encode_cache(&CacheHead::NotOpen { cache }) else { return };
        let mut queue = self.queue(lane).lock();
        let last = queue.frames.iter().rfind(|frame| frame.head == head || frame.head == messages);
        if queue.ended || last.is_some_and(|last| last.head == head) {
            return;
        }
        if queue.frames.iter().filter(|frame| frame.body.len() == 0).count() < MAX_CACHES {
            queue.frames.push_back(QueuedFrame { head, body: BodyWriter::with_capacity(0), payload_len: 0 });
        }
    }

    /// Ends the session. Waits for a running flush, and drops the queued frames like those in flight.
    pub(super) fn end(&self) {
        for lane in [Lane::Control, Lane::Bulk] {
            *self.ended(lane).lock() = true;
            let frames = {
                let mut queue = self.queue(lane).lock();
                queue.ended = true;
                (std::mem::take(&mut queue.frames), queue.blocked.take())
            };
            drop(frames);
        }
    }

    /// Requests a flush after the currently runnable tasks have run, because they are likely to queue more
    /// messages.
    pub(super) fn flush_soon(&self) {
        if !self.flush_requested.swap(true, Ordering::AcqRel) {
            self.flush_notifier.notify_one();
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

    /// Performs the flushes that `flush_soon` requests. It yields before each, so that other tasks can queue their
    /// messages first.
    async fn flush_on_request(&self, driver: &Driver, peer: &Peer) {
        let mut yielder = BoundedYield::new();
        loop {
            self.flush_notifier.notified().await;
            yielder.yield_now().await;
            // Reset before the flush: a later message is either sent by it or requests another.
            self.flush_requested.swap(false, Ordering::AcqRel);
            self.flush(driver, peer);
        }
    }

    /// Takes over a lane whenever the transport has refused one of its frames, and sends the queued frames, waiting for
    /// capacity. Returns if a send finds that the session has ended.
    async fn send_blocked(&self, driver: &Driver, session: &Session, lane: Lane) {
        loop {
            while let Some(frame) = self.take_frame(lane) {
                if !session.send(&driver.carrier, frame).await {
                    return;
                }
                self.finish_send(lane);
            }
            self.blocked_notifier(lane).notified().await;
        }
    }

    fn blocked_notifier(&self, lane: Lane) -> &Notify {
        match lane {
            Lane::Control => &self.control_blocked,
            Lane::Data | Lane::Bulk => &self.bulk_blocked,
        }
    }

    /// Sends the queued frames until the transport has no more capacity.
    pub(super) fn flush(&self, driver: &Driver, peer: &Peer) {
        self.flush_with(|frame| match driver.carrier.try_send(peer, frame) {
            Ok(()) => Ok(()),
            Err(SendError::Busy(frame) | SendError::NoLink(frame)) => Err(frame),
            Err(SendError::TooLarge(frame)) => {
                driver.carrier.record_too_large(peer, &frame);
                Ok(())
            }
        });
    }

    /// Passes the queued frames to `send`. A frame that it returns is left to the sender task, with those behind it.
    fn flush_with(&self, mut send: impl FnMut(Frame) -> Result<(), Frame>) {
        for lane in [Lane::Control, Lane::Bulk] {
            while let Some(batch) = self.take_batch(lane) {
                if !self.send_batch(lane, batch, &mut send) {
                    self.blocked_notifier(lane).notify_one();
                    break;
                }
            }
        }
    }

    /// Sends the frames of [`Outbound::take_batch`]. Returns `false` if `send` has refused one.
    fn send_batch(
        &self,
        lane: Lane,
        mut batch: VecDeque<QueuedFrame>,
        send: &mut impl FnMut(Frame) -> Result<(), Frame>,
    ) -> bool {
        let ended = self.ended(lane).lock();
        if *ended {
            // The session has ended since the batch was taken. The lane gets no further sender.
            return true;
        }
        while let Some(frame) = self.next_frame(lane, &mut batch) {
            if let Err(frame) = send(frame) {
                let mut queue = self.queue(lane).lock();
                queue.put_back(batch);
                queue.blocked = Some(frame);
                queue.sending = false;
                return false;
            }
        }
        drop(ended);
        let mut queue = self.queue(lane).lock();
        queue.sending = false;
        if queue.frames.capacity() == 0 && batch.capacity() <= MAX_IDLE_CAPACITY {
            queue.frames = batch;
        }
        true
    }

    /// Takes all queued frames and makes the caller the lane's only sender.
    fn take_batch(&self, lane: Lane) -> Option<VecDeque<QueuedFrame>> {
        let mut queue = self.queue(lane).lock();
        if queue.ended || queue.sending || queue.blocked.is_some() || queue.frames.is_empty() {
            return None;
        }
        queue.sending = true;
        Some(std::mem::take(&mut queue.frames))
    }

    /// Takes the next frame for the sender task, which must then call [`Outbound::finish_send`].
    fn take_frame(&self, lane: Lane) -> Option<Frame> {
        let mut batch = {
            let mut queue = self.queue(lane).lock();
            if queue.ended || queue.sending {
                return None;
            }
            if let Some(frame) = queue.blocked.take() {
                queue.sending = true;
                return Some(frame);
            }
            if queue.frames.is_empty() {
                return None;
            }
            queue.sending = true;
            std::mem::take(&mut queue.frames)
        };
        let frame = self.next_frame(lane, &mut batch);
        let mut queue = self.queue(lane).lock();
        queue.put_back(batch);
        queue.sending = frame.is_some();
        frame
    }

    /// Ends the send that `take_frame` began, so that another thread may send on the lane.
    fn finish_send(&self, lane: Lane) {
        self.queue(lane).lock().sending = false;
    }

    /// Removes the first frame of `batch` for sending. Its bytes no longer count towards the queue limit.
    fn next_frame(&self, lane: Lane, batch: &mut VecDeque<QueuedFrame>) -> Option<Frame> {
        let QueuedFrame { head, body, payload_len } = batch.pop_front()?;
        self.queued_bytes.fetch_sub(payload_len, Ordering::Relaxed);
        Some(Frame::new(lane, head, body.finish_compressed()))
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

    fn push_bye(out: &Outbound, lane: Lane, cache: &str, shard: u8) {
        out.push(lane, &head(cache), shard, &CacheMessage::Bye.into());
    }

    #[test]
    fn messages_share_frames_and_keep_their_order() {
        let out = Outbound::default();
        [3, 3, 0, 3].into_iter().for_each(|shard| push_bye(&out, Lane::Control, "one", shard));
        push_bye(&out, Lane::Control, "other", 1);
        out.push_not_open(Lane::Control, "third".into());
        push_bye(&out, Lane::Control, "one", 1);
        let mut batch = out.take_batch(Lane::Control).unwrap();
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
    fn a_full_frame_accepts_no_more_messages() {
        let (out, head) = (Outbound::default(), head("c"));
        let text = "x".repeat(FRAME_BYTES / 2);
        let large = || CacheMessage::Answer {
            request: 1,
            attempt: 1,
            result: Ok(Reply { outcome: Outcome::Records(vec![record![text.clone()]]), version: None }),
        };
        (0..5).for_each(|_| out.push(Lane::Bulk, &head, 0, &large().into()));
        let mut batch = out.take_batch(Lane::Bulk).unwrap();
        let frames = std::iter::from_fn(|| out.next_frame(Lane::Bulk, &mut batch));
        let counts: Vec<_> = frames.map(|frame| shards_of(&frame).len()).collect();
        assert_eq!(counts, [2, 2, 1]);
        assert_eq!(out.queued_bytes.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn ending_the_session_drops_queued_frames() {
        let out = Outbound::default();
        push_bye(&out, Lane::Bulk, "c", 1);
        out.end();
        push_bye(&out, Lane::Bulk, "c", 1);
        assert!(out.take_frame(Lane::Bulk).is_none() && out.take_batch(Lane::Bulk).is_none());
    }

    // Catches: an `end` that does not wait for a running flush, whose frames then enter the next session.
    #[test]
    fn a_flush_holds_the_lock_that_the_end_of_the_session_needs() {
        let out = Outbound::default();
        push_bye(&out, Lane::Control, "a", 1);
        push_bye(&out, Lane::Bulk, "b", 1);
        let mut locked = Vec::new();
        out.flush_with(|frame| {
            locked.push(out.ended(frame.lane).try_lock().is_none());
            Ok(())
        });
        assert_eq!(locked, [true, true]);
    }

    // Catches: a flush that has taken its frames before the end, and sends them after it.
    #[test]
    fn a_batch_that_was_taken_before_the_end_is_dropped() {
        let out = Outbound::default();
        push_bye(&out, Lane::Bulk, "a", 1);
        let batch = out.take_batch(Lane::Bulk).unwrap();
        out.end();
        out.send_batch(Lane::Bulk, batch, &mut |_| panic!("sent after the end"));
    }

    // Catches: a queued reply for every name that a peer invents while it reads none.
    #[test]
    fn not_open_replies_are_deduplicated_and_bounded() {
        let out = Outbound::default();
        let frames = || out.control.lock().frames.len();
        (0..3).for_each(|_| out.push_not_open(Lane::Control, "a".into()));
        assert_eq!(frames(), 1);
        // The cache was opened and closed again in between.
        push_bye(&out, Lane::Control, "a", 1);
        (0..3).for_each(|_| out.push_not_open(Lane::Control, "a".into()));
        assert_eq!(frames(), 3);
        (0..2 * MAX_CACHES).for_each(|name| out.push_not_open(Lane::Control, name.to_string()));
        assert_eq!(frames(), MAX_CACHES + 1);
    }

    // Catches: an unbounded queue.
    #[test]
    fn the_queue_is_full_until_a_frame_is_taken() {
        let (out, head) = (Outbound::default(), head("c"));
        let text = "x".repeat(MAX_QUEUED_BYTES / 2);
        let result = Ok(Reply { outcome: Outcome::Records(vec![record![text]]), version: None });
        let large = CacheMessage::Answer { request: 1, attempt: 1, result }.into();
        out.push(Lane::Bulk, &head, 0, &large);
        assert!(!out.is_full());
        out.push(Lane::Control, &head, 0, &large);
        assert!(out.is_full());
        assert!(out.take_frame(Lane::Bulk).is_some());
        assert!(!out.is_full());
    }

    #[test]
    fn a_lane_has_one_sender_at_a_time() {
        let out = Outbound::default();
        push_bye(&out, Lane::Control, "a", 1);
        push_bye(&out, Lane::Control, "b", 1);
        assert!(out.take_frame(Lane::Control).is_some());
        assert!(
            out.take_frame(Lane::Control).is_none() && out.take_batch(Lane::Control).is_none(),
            "a frame is being sent"
        );
        out.finish_send(Lane::Control);
        assert_eq!(out.take_batch(Lane::Control).unwrap().len(), 1);
        assert!(out.take_frame(Lane::Bulk).is_none());
    }
}
