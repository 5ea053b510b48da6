//! The chat row's rooms and their members. Every process derives the same ones from a fixed seed.

use std::sync::LazyLock;

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};

/// Inbox `i` is on node `i % CHAT_NODES`.
pub const CHAT_NODES: usize = 6;
const ROOMS_PER_INBOX: usize = 4;
const SEED: u64 = 1;

pub static LAYOUT: LazyLock<Layout> = LazyLock::new(Layout::new);

pub struct Layout {
    /// The rooms of each inbox. Stalled inboxes are also in `fill_room`.
    pub inboxes: Vec<Vec<usize>>,
    /// The number of healthy members of each room on each node.
    pub healthy: Vec<[u64; CHAT_NODES]>,
    /// The rooms that have a healthy member, in the order in which they get messages.
    order: Vec<usize>,
}

/// Returns the room through which the stalled readers' queues are filled. It follows the ordinary rooms, so
/// this is also their number.
pub fn fill_room() -> usize {
    crate::chat_inboxes() / 10
}

/// Returns `true` for 1 % of the inboxes of each node.
pub fn stalls(inbox: usize) -> bool {
    (inbox / CHAT_NODES).is_multiple_of(100)
}

impl Layout {
    fn new() -> Self {
        let (count, rooms, mut random) =
            (crate::chat_inboxes(), fill_room(), SplitMix64::seed_from_u64(SEED));
        // Zipf's law with exponent 1: the weight of a room is the inverse of its rank.
        let (mut total, mut bounds) = (0, Vec::new());
        for rank in 1..=rooms as u64 {
            total += (1 << 32) / rank;
            bounds.push(total);
        }
        let (mut inboxes, mut healthy) = (vec![Vec::new(); count], vec![[0; CHAT_NODES]; rooms]);
        for (inbox, joined) in inboxes.iter_mut().enumerate() {
            while joined.len() < ROOMS_PER_INBOX {
                let point = random.next_u64() % total;
                let room = bounds.partition_point(|&bound| bound <= point);
                if !joined.contains(&room) {
                    joined.push(room);
                    healthy[room][inbox % CHAT_NODES] += u64::from(!stalls(inbox));
                }
            }
            joined.extend(stalls(inbox).then_some(rooms));
        }
        let mut order: Vec<_> = (0..rooms).filter(|&room| healthy[room] != [0; CHAT_NODES]).collect();
        order.sort_by_cached_key(|_| random.next_u64());
        Self { inboxes, healthy, order }
    }

    /// Returns the mean number of deliveries to healthy readers per message.
    pub fn fan_out(&self) -> f64 {
        self.healthy.iter().flatten().sum::<u64>() as f64 / self.order.len() as f64
    }

    /// Returns the room and the sending node of each message, without end. The rooms take turns, so that the
    /// load does not depend on how often chance picks the largest. The sender is a random healthy member.
    pub fn messages(&self) -> impl Iterator<Item = (usize, usize)> {
        let mut random = SplitMix64::seed_from_u64(SEED);
        self.order.iter().cycle().map(move |&room| {
            let counts = &self.healthy[room];
            let (member, mut node) = (random.next_u64() % counts.iter().sum::<u64>(), 0);
            while counts[..=node].iter().sum::<u64>() <= member {
                node += 1;
            }
            (room, node)
        })
    }
}
