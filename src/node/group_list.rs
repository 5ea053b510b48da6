//! A broadcast to several groups.
//!
//! It is one broadcast to the empty name, which no member can join. Its first header has an empty name, and holds the
//! groups, each as a length and the bytes. The origin sends it directly to every peer, so each link carries the payload
//! once. The records of the broadcasts that a peer has missed count it under each of its groups.

use bytes::Bytes;

use super::message::Cast;
use super::relay::{Audience, NewCast};
use crate::types::{Group, MemberId, Peer};

/// The number of the excluded member that marks a [fence](NewCast::fence). No real member has it.
const FENCE_MEMBER: u64 = u64::MAX;

type Headers = [(String, Bytes)];

/// Returns the empty group name, which marks a broadcast to several groups.
pub(crate) fn list_name() -> Group {
    Group::from("")
}

/// True if a broadcast to `group` has a list of groups.
#[inline]
pub(crate) fn is_list(group: &Group) -> bool {
    group.as_bytes().is_empty()
}

/// Encodes `groups` as the value of the broadcast's first header.
pub(crate) fn encode(groups: &[Group]) -> Bytes {
    let mut list = Vec::new();
    for group in groups {
        // Writing bytes to a vector cannot fail.
        let _ = postcard::to_io(group, &mut list);
    }
    list.into()
}

/// Removes the first name from `list`. Leaves the list unchanged if the name is malformed.
fn take<'a>(list: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (name, rest) = postcard::take_from_bytes::<&[u8]>(list).ok()?;
    if name.is_empty() {
        return None;
    }
    *list = rest;
    Some(name)
}

/// Returns the groups and the application's headers, given all headers of a broadcast with a list.
pub(crate) fn split(headers: &Headers) -> (impl Iterator<Item = Group>, &Headers) {
    let (mut list, rest): (&[u8], &Headers) = match headers.split_first() {
        Some(((_, list), rest)) => (list, rest),
        None => (&[], headers),
    };
    let groups = std::iter::from_fn(move || take(&mut list).map(Group::from));
    (groups, rest)
}

impl NewCast {
    /// Addresses the broadcast to the groups of an [encoded](encode) list.
    pub(crate) fn with_list(mut self, list: Bytes) -> Self {
        self.group = list_name();
        self.headers.insert(0, (String::new(), list));
        self
    }

    /// Returns a *fence*: an empty broadcast to `group` that no member receives. It is ordered behind this origin's
    /// earlier broadcasts to the group, so a broadcast to several groups that starts after the fence has completed
    /// cannot overtake them.
    pub(crate) fn fence(me: &Peer, group: Group) -> Self {
        let except = Some(MemberId::new(me.clone(), FENCE_MEMBER));
        let audience = Audience::Node(me.clone());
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
        self.audience != Audience::Group
            && self.except.as_ref().is_some_and(|member| member.number == FENCE_MEMBER)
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
        let Some((_, list)) = self.headers.first() else { return true };
        if !self.has_list() {
            return true;
        }
        let mut list = &list[..];
        while take(&mut list).is_some() {}
        list.is_empty()
    }

    /// Yields the sequence number and the group of each broadcast. A broadcast to several groups is yielded once per
    /// group, always with the same number.
    pub(crate) fn numbered_groups(&self) -> impl Iterator<Item = (u64, Group)> {
        let mut listed = None;
        let mut batched = None;
        if self.has_list() {
            let (groups, _) = split(&self.headers);
            listed = Some(groups.map(|group| (self.id.seq, group)));
        } else {
            batched = Some(self.items().map(|(seq, group)| (seq, group.clone())));
        }
        listed.into_iter().flatten().chain(batched.into_iter().flatten())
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
