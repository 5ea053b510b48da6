//! The messages of the routing protocol.
//!
//! [`Message`] travels on the control and bulk lanes, [`DataMessage`] on the data lane. Each lane is FIFO,
//! but lanes can overtake each other. The link identifies the sending [`Peer`], so a version is transmitted
//! as a bare sequence number of that incarnation.
//!
//! These types define the wire format: `wire` writes them in postcard's encoding, behind an
//! envelope. Existing kinds must never be changed or reordered; new ones may be added.

use std::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::annotations::table_as_headers;
use super::places::Places;
use crate::types::{BroadcastId, Group, MemberId, Peer};
use crate::view::{View, ViewHash};

/// How a transfer affects the rows that the router already has for the source.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum DataKind {
    /// All groups that the source claims at this router. The source's older rows become tombstones.
    Snapshot,
    /// Only the groups that have moved to this router. Existing rows are kept.
    Delta,
    /// All groups that the source claims in these digest buckets. Its older rows in those buckets become
    /// tombstones.
    Repair(Vec<u8>),
}

/// One non-empty bucket of an anti-entropy digest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Bucket {
    /// The top 8 bits of the hashes of the bucket's groups.
    pub index: u8,
    /// The number of groups in the bucket.
    pub count: u32,
    /// The XOR of the groups' hashes.
    pub xor: u64,
}

/// A control message. All kinds use the control lane except [`Message::Data`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Message {
    /// Prepares a view change. The receiver must stop counting the sender as agreeing with its view, then acknowledge.
    Leaving {
        /// The sender's version that identifies the round.
        round: u64,
    },
    /// Answers `Leaving`: the sender no longer counts the receiver as agreeing with its view.
    LeavingAck {
        /// The round from the `Leaving` message.
        round: u64,
    },
    /// Announces the sender's committed view, and certifies that the receiver has all of the sender's rows
    /// for it.
    Announce {
        /// Orders this announcement relative to the sender's rounds and other announcements.
        version: u64,
        /// The hash of the committed view.
        hash: ViewHash,
    },
    /// Repeats the current announcement periodically and adds a digest for anti-entropy.
    Heartbeat {
        /// The version of the current announcement.
        version: u64,
        /// The hash of the committed view.
        hash: ViewHash,
        /// True if the sender is draining.
        draining: bool,
        /// A digest of the groups that the sender claims at the receiver. Empty buckets are omitted. Between
        /// nodes with `repeated-digests`, one bucket with a count of 0 stands for the previous digest, and has the XOR
        /// of all its hashes.
        digest: Vec<Bucket>,
    },
    /// Declares that the sender is draining: it gives up its tokens on the hash ring, so that other nodes take over the
    /// groups that it routes. It stays in the view, and still receives and starts broadcasts.
    Draining,
    /// One chunk of a row transfer, sent on the bulk lane. The receiver applies chunks in index order.
    Data {
        /// The version of the commit or repair, which becomes the version of every row in the transfer.
        round: u64,
        /// Whether the transfer is a snapshot, a delta or a repair.
        kind: DataKind,
        /// The chunk's position in the transfer, from 0.
        index: u32,
        /// The sender's view hash, on the last chunk only. For a snapshot or delta it acts as the
        /// announcement.
        last: Option<ViewHash>,
        /// The groups claimed in this chunk. May be empty.
        groups: Vec<Group>,
    },
    /// Cumulatively acknowledges the chunks of a snapshot or delta.
    DataAck {
        /// The version of the transfer.
        round: u64,
        /// The number of chunks applied so far.
        chunks: u32,
        /// True if the last chunk has been applied.
        complete: bool,
    },
    /// Registers the sender as a source of these groups.
    Claims {
        /// A per-connection request id, echoed in the acknowledgement.
        call: u64,
        /// Each group with the version of its claim.
        claims: Vec<(Group, u64)>,
    },
    /// Confirms that claims have been applied to the routing table.
    ClaimsAck {
        /// The request ids of the `Claims` messages.
        calls: Vec<u64>,
    },
    /// Unregisters the sender as a source of these groups.
    Retract {
        /// The version of every tombstone in the batch. Also identifies the batch.
        version: u64,
        /// The groups that the sender no longer holds.
        groups: Vec<Group>,
    },
    /// Confirms that retractions have been applied to the routing table.
    RetractAck {
        /// The versions of the `Retract` messages.
        versions: Vec<u64>,
    },
    /// Reports stale rows: the sender received targeted broadcasts for groups that it does not hold. Acts as
    /// an unacknowledged retraction.
    NotHeld {
        /// Each group with the version for its tombstone.
        groups: Vec<(Group, u64)>,
    },
    /// Asks a source to resend the digest buckets that differ from the router's table.
    RepairRequest {
        /// The view in which the digests were compared. The source ignores the request in any other view.
        hash: ViewHash,
        /// The indices of the differing buckets.
        buckets: Vec<u8>,
    },
    /// The sender's full view, sent for diagnosis when heartbeats keep showing different view hashes.
    Members {
        /// The sender's committed view.
        view: View,
    },
    /// Informs the receiver that a later incarnation of it is in the cluster.
    Superseded {
        /// The later incarnation.
        by: Peer,
    },
    /// Acknowledges data-lane frames and returns routing results.
    Progress(Progress),
}

/// The acknowledgements for one data lane. Built from link state at send time, so one message covers many
/// frames.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Progress {
    /// Cumulative acknowledgement: all frames up to and including this frame number have been handled.
    pub hop: u64,
    /// The sender's results, as router, for broadcasts that the receiver originated.
    pub routed: Vec<Routed>,
}

/// A [`Message::Progress`] with selective acknowledgements, for frames and routing results that a slow group holds up.
///
/// It travels on the control lane.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SelectiveProgress {
    pub(crate) progress: Progress,
    /// Frames above the cumulative acknowledgement, each with its broadcasts that are still undelivered.
    pub(crate) frames: Vec<(u64, Places)>,
    pub(crate) interim: Vec<Interim>,
    /// Groups whose holders the sender wants to know before it admits broadcasts to them.
    pub(crate) queries: Vec<Group>,
    /// The answers to the receiver's queries.
    pub(crate) replies: Vec<(Group, Vec<Peer>)>,
}

impl SelectiveProgress {
    /// The kind on the wire, after those of [`Message`].
    pub(crate) const KIND: u8 = 16;

    /// Returns the number of frames that are acknowledged selectively.
    #[cfg(feature = "testing")]
    pub fn frames(&self) -> usize {
        self.frames.len()
    }

    /// Returns the number of interim routing results.
    #[cfg(feature = "testing")]
    pub fn interim_results(&self) -> usize {
        self.interim.len()
    }
}

/// A router's interim result for a batch that it has forwarded by its table. A [`Routed`] always follows.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct Interim {
    /// The sequence number of the first broadcast in the batch.
    pub(crate) seq: u64,
    /// The holder counts, as in [`RoutedOutcome::Targeted`].
    pub(crate) nodes: u32,
    pub(crate) turns: Vec<u32>,
    /// The broadcasts that some holder has not acknowledged yet.
    pub(crate) pending: Places,
    /// The holders with a backlog at the router, each with its share of `pending`.
    pub(crate) slow: Vec<(Peer, Places)>,
}

/// A router's response to one [`DataMessage::Route`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Routed {
    /// The sequence number of the broadcast, or of the first broadcast in a batch.
    pub seq: u64,
    /// The routing result.
    pub outcome: RoutedOutcome,
}

impl Routed {
    /// Returns the number of peers listed in the outcome, which dominates its encoded size.
    pub(crate) fn named(&self) -> usize {
        let (RoutedOutcome::Targeted { failed: peers, .. }
        | RoutedOutcome::Flooded { covered: peers }
        | RoutedOutcome::Holders { holders: peers, .. }) = &self.outcome;
        peers.len()
    }
}

/// How a router handled a broadcast, and which peers the origin still has to send it to.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum RoutedOutcome {
    /// The router used its table. Every holder has handled the broadcast, or has been sent it by the origin,
    /// except those in `failed`.
    Targeted {
        /// The number of holders, counting the origin and the router if they hold the group. In a batch, this
        /// refers to the first group.
        nodes: u32,
        /// The number of holders for each `Turn` of a batch. Empty if all its groups have the same holders.
        turns: Vec<u32>,
        /// Holders that the router could not reach. The origin sends to them directly.
        failed: Vec<Peer>,
    },
    /// The router could not trust its table and sent to all its peers.
    Flooded {
        /// The peers that have handled the broadcast, including the router. The origin sends to its remaining
        /// peers.
        covered: Vec<Peer>,
    },
    /// The `sent_to` checksum of [`DataMessage::Route`] did not match the holders. The router has forwarded
    /// nothing; the origin sends to the holders that it missed.
    Holders {
        /// The number of holders, counting the origin and the router if they hold the group.
        nodes: u32,
        /// All holders other than the origin and the router.
        holders: Vec<Peer>,
    },
}

/// The header of a data-lane frame, whose body is the payload. Senders use `C = &Cast`, because they retain
/// the broadcast.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum DataMessage<C = Cast> {
    /// From origin to router: forward this broadcast to the holders of its group.
    Route {
        /// The broadcast or batch to route.
        cast: C,
        /// The origin's view hash. The router floods unless it is `Ready` with the same hash.
        hash: ViewHash,
        /// A checksum of the holders that the origin sends to directly, as it does for a group that it broadcasts to
        /// often. The router then verifies that set instead of forwarding.
        sent_to: Option<PeersMark>,
    },
    /// From a router or an origin: deliver this broadcast to the local members.
    Deliver {
        /// The broadcast or batch to deliver.
        cast: C,
        /// True if the sender chose the receiver from its routing table. A receiver that does not hold the
        /// group then replies with [`Message::NotHeld`].
        targeted: bool,
    },
}

impl DataMessage<&Cast> {
    /// Clones the borrowed broadcast into an owned message.
    #[cfg_attr(not(feature = "testing"), allow(dead_code, reason = "exported by `testing`"))]
    pub fn cloned(self) -> DataMessage {
        match self {
            DataMessage::Route { cast, hash, sent_to } => {
                DataMessage::Route { cast: cast.clone(), hash, sent_to }
            }
            DataMessage::Deliver { cast, targeted } => DataMessage::Deliver { cast: cast.clone(), targeted },
        }
    }
}

/// An order-independent checksum of a set of peers: the wrapping sum of the 64-bit xxh3 hash of each name,
/// seeded with its incarnation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PeersMark(pub u64);

impl<'a> FromIterator<&'a Peer> for PeersMark {
    /// Computes the checksum. The iterator must not yield a peer twice.
    fn from_iter<I: IntoIterator<Item = &'a Peer>>(peers: I) -> Self {
        let mark = |peer: &Peer| xxh3_64_with_seed(peer.node.as_bytes(), peer.incarnation.get());
        Self(peers.into_iter().map(mark).fold(0, u64::wrapping_add))
    }
}

/// The metadata of one broadcast, or of a batch of broadcasts from one origin. The payloads travel in the
/// frame body.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Cast {
    /// The frame's sequence number on this link, counted from 1 per connection and direction.
    pub hop: u64,
    /// The id of the broadcast, or of the first broadcast in a batch.
    pub id: BroadcastId,
    /// The origin's low watermark. All its broadcasts below this number are complete, and receivers drop them
    /// as duplicates.
    pub floor: u64,
    /// The destination group; in a batch, that of the first broadcast.
    pub group: Group,
    /// A member to exclude from delivery.
    pub except: Option<MemberId>,
    /// True for `Delivery::AtMostOnce`: the broadcast is not retained, resent or deduplicated.
    pub at_most_once: bool,
    /// Application-defined headers, as name and value. A batch may instead have one header with an empty name,
    /// which holds the exclusion and the headers of each broadcast.
    pub headers: Vec<(String, bytes::Bytes)>,
    /// For a batch, the length in bytes of each payload; the payloads are concatenated in the frame body.
    /// Empty for a single broadcast.
    pub lengths: Vec<u32>,
    /// The positions at which a batch changes group or skips sequence numbers, in ascending order.
    pub turns: Vec<Turn>,
}

/// The start of a new segment in a batch. Within a segment, the group is constant and sequence numbers are
/// consecutive.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Turn {
    /// The index in the batch of the segment's first broadcast. At least 1.
    pub place: u32,
    /// The sequence number of that broadcast.
    pub seq: u64,
    /// The group of the segment.
    pub group: Group,
}

/// The maximum number of broadcasts in a batch.
pub(crate) const MOST_IN_RUN: usize = 256;

impl Cast {
    /// Validates the batch layout against a frame body of `body` bytes: the lengths must add up, and the
    /// turns must be strictly ascending and in range. A single broadcast must have no turns.
    pub(crate) fn fits(&self, body: usize) -> bool {
        let lengths: u64 = self.lengths.iter().map(|length| u64::from(*length)).sum();
        // The first segment starts at index 0 and is described by `id` and `group`.
        let places = std::iter::once(0).chain(self.turns.iter().map(|turn| turn.place as usize));
        match self.lengths.len() {
            0 => self.turns.is_empty() && self.has_valid_list(),
            count => {
                count <= MOST_IN_RUN
                    && lengths == body as u64
                    && self.has_valid_annotations()
                    && places.clone().zip(places.skip(1)).all(|(one, next)| one < next && next < count)
            }
        }
    }

    /// Iterates over the sequence number and group of each broadcast.
    pub fn items(&self) -> impl Iterator<Item = (u64, &Group)> {
        let mut next = self.id.seq;
        let mut group = &self.group;
        let mut turns = self.turns.iter().peekable();
        (0..self.lengths.len().max(1)).map(move |place| {
            if let Some(turn) = turns.next_if(|turn| turn.place as usize <= place) {
                next = turn.seq;
                group = &turn.group;
            }
            let seq = next;
            // Only a faulty peer can reach `u64::MAX`; saturate instead of panicking.
            next = seq.saturating_add(1);
            (seq, group)
        })
    }

    /// Iterates over the indices and the group of each segment.
    pub(crate) fn segments(&self) -> impl Iterator<Item = (Range<usize>, &Group)> {
        let turns = self.turns.iter().map(|turn| (turn.place as usize, &turn.group));
        let ends = turns.clone().map(|(start, _)| start).chain([self.lengths.len().max(1)]);
        std::iter::once((0, &self.group))
            .chain(turns)
            .zip(ends)
            .map(|((start, group), end)| (start..end, group))
    }

    /// Iterates over the segments that contain one of `places`: their indices, first sequence number and group. Other
    /// segments are skipped by binary search, which matters for a batch of many groups that completes in steps.
    pub(crate) fn segments_at(&self, places: Places) -> impl Iterator<Item = (Range<usize>, u64, &Group)> {
        let count = self.lengths.len().max(1);
        // The end of the last segment that was yielded, and the turns from there on.
        let mut end = 0;
        let mut turns = self.turns.as_slice();
        std::iter::from_fn(move || {
            if end >= count {
                return None;
            }
            let place = places.first_from(end)?;
            if place >= count {
                return None;
            }
            // Turns have distinct places from `end` on, which bounds the search.
            let near = turns.get(..=place - end).unwrap_or(turns);
            let passed_count = near.partition_point(|turn| turn.place as usize <= place);
            let (passed, remaining) = turns.split_at(passed_count);
            turns = remaining;
            end = turns.first().map_or(count, |turn| turn.place as usize);
            Some(match passed.last() {
                Some(turn) => (turn.place as usize..end, turn.seq, &turn.group),
                None => (0..end, self.id.seq, &self.group),
            })
        })
    }

    /// Returns the sequence number of the last broadcast.
    pub(crate) fn last_seq(&self) -> u64 {
        let (seq, place) = self.turns.last().map_or((self.id.seq, 0), |turn| (turn.seq, turn.place as usize));
        seq.saturating_add(self.lengths.len().saturating_sub(place + 1) as u64)
    }

    /// Iterates over the sequence number, group and payload of each broadcast, without copying `body`.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn payloads(&self, body: &Bytes) -> impl Iterator<Item = (u64, &Group, Bytes)> {
        let single = self.lengths.is_empty();
        let mut rest = body.clone();
        self.items().enumerate().map(move |(place, (seq, group))| {
            // The decoder has already validated the lengths against the body.
            let length = self.lengths.get(place).map_or(0, |length| *length as usize);
            let end = if single { rest.len() } else { length.min(rest.len()) };
            (seq, group, rest.split_to(end))
        })
    }

    /// Appends a broadcast to the batch. If `lengths` is empty, it becomes the first one and replaces the
    /// number and group.
    pub fn push(&mut self, seq: u64, group: &Group, length: u32) {
        let place = self.lengths.len();
        if place == 0 {
            self.id.seq = seq;
            self.group = group.clone();
        }
        let (segment_seq, segment_start, segment_group) = match self.turns.last() {
            Some(turn) => (turn.seq, turn.place as usize, &turn.group),
            None => (self.id.seq, 0, &self.group),
        };
        let consecutive_seq = segment_seq.saturating_add((place - segment_start) as u64);
        if seq != consecutive_seq || group != segment_group {
            let place = u32::try_from(place).unwrap_or(u32::MAX);
            self.turns.push(Turn { place, seq, group: group.clone() });
        }
        self.lengths.push(length);
    }

    /// Builds a batch of the broadcasts at the indices `places`, copying their payloads. Returns `None` if there are
    /// none, or if `self` is not a batch.
    ///
    /// It skips the other broadcasts cheaply, unless the batch has a table of exclusions and headers, which must be
    /// decoded entry by entry.
    pub(crate) fn part(&self, body: &Bytes, places: Places) -> Option<(Self, Bytes)> {
        let places = places & Places::range(0..self.lengths.len());
        if places.is_empty() {
            return None;
        }
        let mut part = Self {
            id: self.id.clone(),
            group: self.group.clone(),
            except: self.except.clone(),
            headers: self.headers_of(places),
            lengths: Vec::with_capacity(places.len()),
            turns: Vec::with_capacity(self.turns.len().min(places.len() - 1)),
            ..*self
        };
        let bytes = places.iter().map(|place| self.payload_bytes(place..place + 1)).sum::<usize>();
        let mut payloads = Vec::with_capacity(bytes.min(body.len()));
        let mut rest = &body[..];
        let mut next_place = 0;
        for (segment, first_seq, group) in self.segments_at(places) {
            for place in segment.clone().filter(|place| places.contains(*place)) {
                let length = *self.lengths.get(place)?;
                rest = rest.get(self.payload_bytes(next_place..place)..).unwrap_or_default();
                let (payload, tail) = rest.split_at(rest.len().min(length as usize));
                rest = tail;
                next_place = place + 1;
                part.push(first_seq.saturating_add((place - segment.start) as u64), group, length);
                payloads.extend_from_slice(payload);
            }
        }
        Some((part, payloads.into()))
    }

    /// Returns the total length of the payloads at these indices.
    fn payload_bytes(&self, places: Range<usize>) -> usize {
        self.lengths.get(places).unwrap_or_default().iter().map(|length| *length as usize).sum()
    }

    /// Returns the headers for the [part](Cast::part) at `places`. A table of per-broadcast headers is reduced to those
    /// broadcasts and renumbered.
    fn headers_of(&self, places: Places) -> Vec<(String, Bytes)> {
        if self.annotation_table().is_none() {
            return self.headers.clone();
        }
        let annotations = (0..self.lengths.len()).zip(self.annotations());
        let mut table = Vec::new();
        let selected = annotations.filter(|(place, _)| places.contains(*place));
        for (place_in_part, (_, annotation)) in selected.enumerate() {
            if let Some(annotation) = annotation {
                annotation.copy_to(&mut table, place_in_part);
            }
        }
        table_as_headers(table)
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::types::{Incarnation, NodeId};

    proptest! {
        #[test]
        fn segments_at_equals_a_filter_over_all_segments(
            groups in vec(0..3_u8, 0..MOST_IN_RUN),
            places in vec(0..MOST_IN_RUN, 0..MOST_IN_RUN),
        ) {
            let id = BroadcastId::new(Peer::new(NodeId::new("a").unwrap(), Incarnation::MIN), 7);
            let (hop, floor, except, at_most_once, headers, lengths, turns) = Default::default();
            let mut cast = Cast { hop, id, floor, group: "g".into(), except, at_most_once, headers, lengths, turns };
            (7..).zip(groups).for_each(|(seq, group)| cast.push(seq, &Group::from(&[group]), 0));
            let places: Places = places.into_iter().collect();
            let met = cast.segments().filter(|(range, _)| range.clone().any(|place| places.contains(place)));
            let expected: Vec<_> = met.map(|(range, group)| (range.clone(), 7 + range.start as u64, group)).collect();
            prop_assert_eq!(cast.segments_at(places).collect::<Vec<_>>(), expected);
        }
    }
}
