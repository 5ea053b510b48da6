//! A broadcast to several groups.
//!
//! It is one broadcast to the empty name, which no member can join. Its first header has an empty name, and holds the
//! groups, each as a length and the bytes. The origin floods it, so each link carries the payload once, and only to
//! peers with the `group-lists` capability. Gap records count it under each of its groups.

use bytes::Bytes;

use super::message::Cast;
use super::relay::{Audience, NewCast};
use crate::types::{Group, MemberId, Peer};

type Headers = [(String, Bytes)];

/// Returns the name that stands for a list.
pub(crate) fn list_name() -> Group {
    Group::from("")
}

/// True if a broadcast to `group` has a list of groups.
#[inline]
pub(crate) fn is_list(group: &Group) -> bool {
    group.as_bytes().is_empty()
}

/// Encodes the value of the header.
pub(crate) fn encode(groups: &[Group]) -> Bytes {
    let mut list = Vec::new();
    for group in groups {
        // Writing bytes to a vector cannot fail.
        let _ = postcard::to_io(group, &mut list);
    }
    list.into()
}

/// Removes the first name from `list`. Leaves it unchanged if that is malformed.
fn take<'a>(list: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (name, rest) = postcard::take_from_bytes::<&[u8]>(list).ok().filter(|(name, _)| !name.is_empty())?;
    *list = rest;
    Some(name)
}

/// Returns the groups and the application's headers, given all headers of a broadcast with a list.
pub(crate) fn split(headers: &Headers) -> (impl Iterator<Item = Group>, &Headers) {
    let (mut list, rest) = headers.split_first().map_or((&[][..], headers), |((_, list), rest)| (list, rest));
    (std::iter::from_fn(move || take(&mut list).map(Group::from)), rest)
}

impl NewCast {
    /// Addresses the broadcast to the groups of an [encoded](encode) list.
    pub(crate) fn with_list(mut self, list: Bytes) -> Self {
        self.group = list_name();
        self.headers.insert(0, (String::new(), list));
        self
    }

    /// Returns a broadcast that reaches nobody, on the path from the origin. Once it has its receipt, a flood cannot
    /// overtake the group's earlier broadcasts.
    pub(crate) fn fence(me: &Peer, group: Group) -> Self {
        let (except, audience) = (Some(MemberId::new(me.clone(), u64::MAX)), Audience::Node(me.clone()));
        Self {
            group,
            body: Bytes::new(),
            except,
            headers: Vec::new(),
            at_most_once: false,
            audience,
            ticket: None,
        }
    }

    pub(crate) fn is_fence(&self) -> bool {
        self.audience != Audience::Group && self.except.as_ref().is_some_and(|it| it.number == u64::MAX)
    }
}

impl Cast {
    /// True for a broadcast to several groups, which is never part of a batch.
    #[inline]
    pub(crate) fn has_list(&self) -> bool {
        is_list(&self.group) && self.lengths.is_empty()
    }

    /// True unless this is a broadcast to several groups whose list is malformed.
    pub(super) fn has_valid_list(&self) -> bool {
        let Some((_, list)) = self.headers.first().filter(|_| self.has_list()) else { return true };
        let mut list = &list[..];
        while take(&mut list).is_some() {}
        list.is_empty()
    }

    /// Returns the number and the group of each broadcast, or the one number with each group of a list.
    pub(crate) fn numbered_groups(&self) -> impl Iterator<Item = (u64, Group)> {
        let listed = self.has_list().then(|| split(&self.headers).0.map(|group| (self.id.seq, group)));
        let own = self.items().filter(|_| !self.has_list()).map(|(seq, group)| (seq, group.clone()));
        listed.into_iter().flatten().chain(own)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{BroadcastId, Incarnation, NodeId};

    fn cast(list: &[u8]) -> Cast {
        let id = BroadcastId::new(Peer::new(NodeId::new("a").unwrap(), Incarnation::MIN), 1);
        let headers = vec![(String::new(), Bytes::copy_from_slice(list))];
        let (group, lengths, turns) = (list_name(), Vec::new(), Vec::new());
        Cast { hop: 1, id, floor: 1, group, except: None, at_most_once: false, headers, lengths, turns }
    }

    /// The wire format. Changing it breaks compatibility between releases.
    #[test]
    fn golden_bytes_of_a_list() {
        let (groups, bytes) = ([Group::from("ab"), Group::from("c")], [2, b'a', b'b', 1, b'c']);
        assert_eq!(encode(&groups), bytes[..]);
        assert!(cast(&bytes).fits(0) && cast(&bytes).numbered_groups().eq(groups.map(|group| (1, group))));
    }

    #[test]
    fn a_malformed_list_is_refused() {
        for list in [&[2, b'a'][..], &[1, b'a', 0], &[0xff; 11]] {
            assert!(!cast(list).fits(0), "{list:?}");
        }
    }
}
