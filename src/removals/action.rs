//! The request of a removal, and its execution on one node.

use std::collections::BTreeSet;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::delivery::{ClosedReason, Gap, GapCause, SHARDS};
use crate::driver::groups::HISTORY_PREFIX;
use crate::driver::member::{Farewell, Member, Target};
use crate::driver::{Driver, reentry};
use crate::requests::wire;
use crate::runtime::coop;
use crate::runtime::sync::Mutex;
use crate::types::Group;

/// The shards of the registry that a scan reads before it yields.
const SHARDS_PER_TURN: usize = 8;

/// The change to the members of the request's group. The reply is the number affected. Never reorder the variants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Action {
    Leave(Group),
    /// A socket's close frame follows the action on the wire.
    Close(#[serde(skip)] Option<Farewell>),
}

impl Action {
    pub(crate) fn encode(&self) -> Bytes {
        match self {
            Self::Close(Some(farewell)) => wire::encode(&(self, farewell), &[]),
            Self::Close(None) | Self::Leave(_) => wire::encode(self, &[]),
        }
    }

    pub(crate) fn decode(payload: &[u8]) -> Option<Self> {
        match postcard::take_from_bytes(payload).ok()? {
            (Self::Close(_), rest) => Some(Self::Close(postcard::from_bytes(rest).ok())),
            (leave @ Self::Leave(_), _) => Some(leave),
        }
    }

    /// Applies the action to this node's members of `selected`, and returns the number affected.
    pub(super) async fn apply(&self, driver: &Driver, closings: &Closings, selected: &Group) -> usize {
        // These members feed the history's subscriptions, which would stall without them.
        if selected.as_bytes().starts_with(HISTORY_PREFIX) {
            return 0;
        }
        let members = driver.node.local_members(selected.as_bytes());
        let members: Vec<Member> = members.iter().map(|member| member.handle.clone()).collect();
        match self {
            Self::Leave(group) => leave(driver, &members, group).await,
            Self::Close(farewell) => close(driver, closings, &members, farewell.as_ref()).await,
        }
    }
}

async fn leave(driver: &Driver, members: &[Member], group: &Group) -> usize {
    let mut count = 0;
    for member in members {
        let number = member.id().number;
        if let Some(membership) = driver.registry.member(group, number)
            && driver.remove(&membership)
        {
            if driver.registry.inbox(number).is_none() {
                close_mailbox(&membership);
            }
            tell(&membership);
            count += 1;
        }
        coop::spend().await;
    }
    count
}

/// The closed members whose further memberships only a scan of the registry finds. Concurrent requests share one scan.
#[derive(Default)]
pub(super) struct Closings {
    numbers: Mutex<BTreeSet<u64>>,
    scan: tokio::sync::Mutex<()>,
}

async fn close(
    driver: &Driver,
    closings: &Closings,
    members: &[Member],
    farewell: Option<&Farewell>,
) -> usize {
    let mut to_scan = Vec::new();
    for member in members {
        let number = member.id().number;
        // Read first: a subscriber that is told of its removal may drop some of its guards.
        if driver.registry.has_joined_as(number) {
            to_scan.push(number);
        }
        end_membership(driver, member, farewell).await;
        if let Some(inbox) = driver.registry.inbox(number) {
            // Closed before its groups are listed, so that it cannot join another afterwards.
            inbox.mailbox().close(ClosedReason::Removed);
            for group in inbox.groups() {
                if let Some(membership) = driver.registry.member(&group, number) {
                    end_membership(driver, &membership, None).await;
                }
            }
        }
    }
    if !to_scan.is_empty() {
        closings.end_memberships(driver, &to_scan).await;
    }
    members.len()
}

impl Closings {
    /// Returns once a scan has ended all memberships of the members `numbers`.
    async fn end_memberships(&self, driver: &Driver, numbers: &[u64]) {
        self.numbers.lock().extend(numbers);
        let _scan = self.scan.lock().await;
        if !numbers.iter().any(|number| self.numbers.lock().contains(number)) {
            return;
        }
        let numbers = std::mem::take(&mut *self.numbers.lock());
        for shard in 0..SHARDS {
            for membership in driver.registry.memberships_in_shard(shard, &numbers) {
                end_membership(driver, &membership, None).await;
            }
            if (shard + 1) % SHARDS_PER_TURN == 0 {
                tokio::task::yield_now().await;
            }
        }
    }
}

/// Ends a membership, and closes the mailbox or the socket behind it.
async fn end_membership(driver: &Driver, membership: &Member, farewell: Option<&Farewell>) {
    close_mailbox(membership);
    if let Some(Target::Socket(socket)) = membership.target() {
        socket.close(farewell);
    }
    if driver.remove(membership) {
        tell(membership);
    }
    coop::spend().await;
}

fn close_mailbox(member: &Member) {
    if let Some(Target::Mailbox(mailbox)) = member.target() {
        mailbox.close(ClosedReason::Removed);
    }
}

/// Tells a subscriber or an open mailbox that it was removed.
fn tell(member: &Member) {
    reentry::delivering(|| member.tell(&Gap::possible(GapCause::Removed, None)));
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The wire format. Changing it breaks compatibility between releases.
    #[test]
    fn golden_bytes() {
        assert_eq!(crate::removals::HANDLER, "muster.removals");
        assert_eq!(Action::Leave("g".into()).encode(), [0, 1, b'g'][..]);
        let with_code = Action::Close(Some(Farewell { code: 4000, reason: "r".into() }));
        for (action, bytes) in [(Action::Close(None), &[1][..]), (with_code, &[1, 160, 31, 1, b'r'])] {
            assert_eq!(action.encode(), bytes);
            assert_eq!(Action::decode(bytes), Some(action));
        }
        assert_eq!(wire::encode(&300usize, &[]), [172, 2][..]);
    }
}
