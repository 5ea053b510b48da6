//! The owner's side of group events: the tenures of this node, and their copies on other nodes.
//!
//! A tenure begins only while its owner reaches a listener. The owner sends it to the group's reporter, chosen by
//! rendezvous hashing among the listeners of the highest rank, and keeps it until a reporter has concluded it.
//!
//! That holds also while the owner reaches no listener, because it cannot know whether one is behind a broken link or
//! about to start. It then begins tenures only by adoption, so what it keeps does not grow with the traffic.
//!
//! # Why one crash loses no event
//!
//! A tenure is on two nodes before `track` returns, if a peer can keep it: on its owner and on its backup. The backup
//! is the reporter. If that is the owner, it is the next listener, or without one any peer. If the reporter fails, the
//! owner sends the tenure to the next one. If the owner fails, the backup adopts the tenure.
//!
//! A former keeper also adopts a tenure that moves away, because the next one may not have it yet. An owner that is the
//! reporter would conclude the adopted tenure at once, so it keeps its former backup until the next has acknowledged.

use std::collections::BTreeMap;

use super::Mutation;
use super::links::{Keepers, LinkId, Links, Topic};
use super::message::{Message, Notice};
use crate::types::Group;

#[derive(Debug)]
struct Tenure {
    number: u64,
    ended: bool,
    /// `None` while this node reaches no listener.
    keepers: Option<Keepers>,
    /// True once a backup has acknowledged the tenure.
    backed_up: bool,
    /// The former backup, while it is the only other node that certainly has the tenure.
    former: Option<LinkId>,
}

impl Tenure {
    fn reporter(&self) -> Option<LinkId> {
        self.keepers.map(|keepers| keepers.reporter)
    }

    fn backup(&self) -> Option<LinkId> {
        self.keepers.map(|keepers| keepers.backup)
    }

    /// Returns the nodes that have a copy or should get one: the keepers, and the former backup.
    fn recipients(&self) -> impl Iterator<Item = LinkId> {
        [self.reporter(), self.backup(), self.former].into_iter().flatten()
    }

    /// Queues a message about the tenure for each recipient. `poll_notice` derives its contents when it is sent.
    fn send(&self, links: &mut Links, group: &Group) {
        for to in self.recipients() {
            links.mark(to, Topic::Tenure, group);
        }
    }
}

/// Returns the keepers of a tenure in `group`. If this node is the only listener that it reaches, the `present` backup
/// stays, because a move would restart the leave delay.
fn choose_keepers(links: &Links, group: &Group, present: Option<LinkId>) -> Option<Keepers> {
    let keepers = links.keepers(group)?;
    if keepers.backup != links.me || links.breaks(Mutation::NoWitness) {
        return Some(keepers);
    }
    let present = present.filter(|id| *id != links.me && links.all.contains_key(id));
    let backup = present.or_else(|| links.any_backup(group)).unwrap_or(links.me);
    Some(Keepers { backup, ..keepers })
}

#[derive(Debug, Default)]
pub(super) struct Tenures {
    groups: BTreeMap<Group, Tenure>,
    /// The groups whose `track` calls no longer wait for a backup. The node wakes them.
    pub(super) released: Vec<Group>,
}

impl Tenures {
    pub(super) fn len(&self) -> usize {
        self.groups.len()
    }

    /// Returns the backup whose acknowledgement a `track` in `group` waits for.
    pub(super) fn awaited(&self, group: &Group) -> Option<LinkId> {
        self.groups.get(group).filter(|tenure| !tenure.backed_up).and_then(Tenure::backup)
    }

    /// Starts a tenure, unless one is running. An `adopted` tenure has ended already.
    pub(super) fn begin(&mut self, links: &mut Links, group: &Group, adopted: bool) {
        let previous = self.groups.get(group);
        if previous.is_some_and(|tenure| !tenure.ended) {
            return;
        }
        let keepers = choose_keepers(links, group, previous.and_then(Tenure::backup));
        if keepers.is_none() && !adopted {
            return;
        }
        let backed_up = adopted || keepers.is_some_and(|keepers| keepers.backup == links.me);
        let former = previous.and_then(|tenure| tenure.former);
        // The tenure gets a new number, because the reporter may be settling the previous one.
        let tenure = Tenure { number: links.next_number(), ended: adopted, keepers, backed_up, former };
        tenure.send(links, group);
        self.groups.insert(group.clone(), tenure);
    }

    /// Ends the running tenure, because this node's last entry in `group` is gone, and tells the reporter.
    pub(super) fn end(&mut self, links: &mut Links, group: &Group) {
        if let Some(tenure) = self.groups.get_mut(group).filter(|tenure| !tenure.ended) {
            tenure.ended = true;
            if let Some(reporter) = tenure.reporter() {
                links.mark(reporter, Topic::Tenure, group);
            }
        }
    }

    /// Moves the tenures whose keepers have changed.
    pub(super) fn move_to_keepers(&mut self, links: &mut Links) {
        for (group, tenure) in &mut self.groups {
            let keepers = choose_keepers(links, group, tenure.backup());
            if keepers == tenure.keepers {
                continue;
            }
            // The old keepers are told, and then the new ones.
            tenure.send(links, group);
            let former = tenure.former.or(tenure.backup());
            if tenure.keepers.is_none() {
                tenure.backed_up = false;
            }
            tenure.keepers = keepers;
            // Without keepers, as without a peer, no `track` waits for a backup.
            let Keepers { reporter, backup } =
                keepers.unwrap_or(Keepers { reporter: links.me, backup: links.me });
            let needs_former = reporter == links.me && backup != links.me;
            tenure.former = former.filter(|former| needs_former && *former != reporter && *former != backup);
            tenure.send(links, group);
            if backup == links.me && !tenure.backed_up {
                tenure.backed_up = true;
                self.released.push(group.clone());
            }
        }
    }

    /// Handles a batch that `from` has acknowledged. If it carried a tenure to its backup, the waiting `track` calls
    /// may return, and the former backup is told that the tenure has moved.
    pub(super) fn handle_ack(&mut self, links: &mut Links, from: LinkId, messages: &[(Group, Message)]) {
        for (group, message) in messages {
            let Message::Tenure(Notice::Report { number, .. } | Notice::Backup(number)) = message else {
                continue;
            };
            let Some(tenure) = self.groups.get_mut(group) else { continue };
            if tenure.backup() != Some(from) || tenure.number != *number {
                continue;
            }
            if let Some(former) = tenure.former.take() {
                links.mark(former, Topic::Tenure, group);
            }
            if !tenure.backed_up {
                tenure.backed_up = true;
                self.released.push(group.clone());
                if tenure.reporter() == Some(links.me) {
                    links.mark(links.me, Topic::Tenure, group);
                }
            }
        }
    }

    /// Forgets the ended tenure `number`, which its reporter has concluded.
    pub(super) fn handle_concluded(&mut self, links: &mut Links, from: LinkId, group: &Group, number: u64) {
        let Some(tenure) = self.groups.get(group) else { return };
        // Only the current reporter counts. A former one may have relied on a tenure that has moved away and ended
        // since.
        if tenure.ended && tenure.reporter() == Some(from) && tenure.number == number {
            // All recipients are told that the tenure is gone. That includes the reporter, which may have received it
            // again meanwhile.
            tenure.send(links, group);
            self.groups.remove(group);
        }
    }

    /// Returns the message that tells `to` its present role in this node's tenure in `group`, or `None` if `to` must
    /// not be told yet.
    pub(super) fn poll_notice(&self, links: &Links, to: LinkId, group: &Group) -> Option<Notice> {
        let Some(tenure) = self.groups.get(group) else { return Some(Notice::Gone) };
        let &Tenure { number, ended, backed_up, former, .. } = tenure;
        if tenure.reporter() == Some(to) {
            // The local reporter waits for the backup. Otherwise a crash after it has reported the first entry would
            // lose the report of the last.
            if to == links.me && !backed_up {
                return None;
            }
            Some(Notice::Report { number, ended })
        } else if tenure.backup() == Some(to) {
            Some(Notice::Backup(number))
        } else if former == Some(to) {
            // The former backup keeps the tenure until the new one has acknowledged it.
            None
        } else {
            Some(Notice::Moved)
        }
    }
}
