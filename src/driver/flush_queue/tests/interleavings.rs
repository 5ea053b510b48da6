//! Explores the thread interleavings of a session's flush queue with loom. Run `.ci/soak loom`.

use std::sync::Arc;

use loom::thread;

use crate::driver::flush_queue::{FlushQueue, Flushed};
use crate::node::relay::Sent;
use crate::runtime::sync::Lock;

struct Link {
    /// The number of accepted frames, and of those that wait for capacity.
    relay: Lock<(u32, u32)>,
    queue: FlushQueue<u32>,
    /// The frames that the transport has taken, and the number of offers that it will refuse first.
    transport: Lock<(Vec<u32>, u32)>,
}

impl Link {
    fn new(refusals: u32) -> Arc<Self> {
        let transport = Lock::new((Vec::new(), refusals));
        Arc::new(Self { relay: Lock::new((0, 0)), queue: FlushQueue::new(), transport })
    }

    /// Sends `new` frames behind the waiting ones. Returns `true` if the transport has refused one.
    fn send(&self, new: u32) -> bool {
        self.relay.with(|(accepted, waiting)| {
            *waiting += new;
            while *waiting > 0 && self.queue.push(|| *accepted) == Sent::Accepted {
                (*accepted, *waiting) = (*accepted + 1, *waiting - 1);
            }
        });
        self.flush()
    }

    fn flush(&self) -> bool {
        let offer = |frame: &u32| {
            self.transport.with(|(taken, refusals)| {
                taken.extend((*refusals == 0).then_some(*frame));
                std::mem::replace(refusals, refusals.saturating_sub(1)) == 0
            })
        };
        match self.queue.flush(offer) {
            Flushed::Done => false,
            Flushed::Reopened => self.send(0),
            Flushed::Blocked => true,
        }
    }

    fn taken(&self) -> Vec<u32> {
        self.transport.with(|(taken, _)| taken.clone())
    }
}

#[test]
fn frames_of_two_threads_arrive_once_and_in_order() {
    for refusals in 0..3 {
        loom::model(move || {
            let link = Link::new(refusals);
            let other = thread::spawn({
                let link = link.clone();
                move || link.send(2)
            });
            let mut blocked = link.send(1) | other.join().unwrap();
            while blocked {
                blocked = link.flush();
            }
            assert_eq!(link.taken(), [0, 1, 2]);
        });
    }
}

#[test]
fn no_frame_is_sent_after_the_end() {
    for refusals in 0..2 {
        loom::model(move || {
            let link = Link::new(refusals);
            let sender = thread::spawn({
                let link = link.clone();
                move || link.send(2) && link.flush()
            });
            link.queue.end();
            let at_the_end = link.taken();
            sender.join().unwrap();
            assert_eq!(link.taken(), at_the_end);
        });
    }
}
