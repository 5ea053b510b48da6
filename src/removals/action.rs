//! The request of a removal, and its execution on one node.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::delivery::{ClosedReason, Gap, GapCause, SHARDS};
use crate::driver::groups::HISTORY_PREFIX;
use crate::driver::member::{Farewell, Member, Target};
use crate::driver::registry::Registry;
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
        let mut count = 0;
        let mut to_scan = Vec::new();
        for member in selected_members(driver, selected) {
            let step = self.begin(driver, &member, u64::MAX);
            count += usize::from(step.is_affected);
            to_scan.extend(step.to_scan);
            for membership in &step.further {
                end_membership(driver, membership, None);
                coop::spend().await;
            }
            coop::spend().await;
        }
        if !to_scan.is_empty() {
            closings.end_memberships(driver, &to_scan).await;
        }
        count
    }

    /// Applies the action to one selected member. A `Leave` spares a membership from the generation `before` on.
    fn begin(&self, driver: &Driver, member: &Member, before: u64) -> Step {
        let number = member.id().number;
        match self {
            Self::Leave(group) => {
                let membership = driver.registry.member(group, number).filter(|it| it.generation() < before);
                Step { is_affected: membership.is_some_and(|it| leave(driver, &it)), ..Step::default() }
            }
            Self::Close(farewell) => {
                // Read first: a subscriber that is told of its removal may drop some of its guards.
                let to_scan = driver.registry.has_joined_as(number).then_some(number);
                end_membership(driver, member, farewell.as_ref());
                let mut further = Vec::new();
                if let Some(inbox) = driver.registry.inbox(number) {
                    // Closed before its groups are listed, so that it cannot join another afterwards.
                    inbox.mailbox().close(ClosedReason::Removed);
                    further.extend(
                        inbox.groups().iter().filter_map(|group| driver.registry.member(group, number)),
                    );
                }
                Step { is_affected: true, further, to_scan }
            }
        }
    }
}

/// The result of [`Action::begin`].
#[derive(Default)]
struct Step {
    is_affected: bool,
    /// The closed member's other memberships, which must be ended too.
    further: Vec<Member>,
    /// The member's number, if it may have memberships that only a scan of the registry finds.
    to_scan: Option<u64>,
}

fn selected_members(driver: &Driver, selected: &Group) -> Vec<Member> {
    // These members feed the history's subscriptions, which would stall without them.
    if selected.as_bytes().starts_with(HISTORY_PREFIX) {
        return Vec::new();
    }
    driver.node.local_members(selected.as_bytes()).iter().map(|member| member.handle.clone()).collect()
}

/// Applies the removals that this node has missed. It does not yield, because they must precede a session's frames.
#[derive(Default)]
pub(super) struct Batch {
    to_scan: BTreeSet<u64>,
}

impl Batch {
    /// Applies a removal that was made `at` a time on the clock of the joins, to the members that had joined by then.
    pub(super) fn apply(&mut self, driver: &Driver, action: &Action, selected: &Group, at: Duration) {
        let before = Registry::generation_after(at);
        for member in selected_members(driver, selected).iter().filter(|member| member.generation() < before)
        {
            let step = action.begin(driver, member, before);
            self.to_scan.extend(step.to_scan);
            for membership in &step.further {
                end_membership(driver, membership, None);
            }
        }
    }

    pub(super) fn finish(self, driver: &Driver) {
        if self.to_scan.is_empty() {
            return;
        }
        for membership in
            (0..SHARDS).flat_map(|shard| driver.registry.memberships_in_shard(shard, &self.to_scan))
        {
            end_membership(driver, &membership, None);
        }
    }
}

/// Returns `true` if the membership had not ended yet.
fn leave(driver: &Driver, membership: &Member) -> bool {
    if !driver.remove(membership) {
        return false;
    }
    if driver.registry.inbox(membership.id().number).is_none() {
        close_mailbox(membership);
    }
    tell(membership);
    true
}

/// The closed members whose further memberships only a scan of the registry finds. Concurrent requests share one scan.
#[derive(Default)]
pub(super) struct Closings {
    numbers: Mutex<BTreeSet<u64>>,
    scan: tokio::sync::Mutex<()>,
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
                end_membership(driver, &membership, None);
                coop::spend().await;
            }
            if (shard + 1) % SHARDS_PER_TURN == 0 {
                tokio::task::yield_now().await;
            }
        }
    }
}

/// Ends a membership, and closes the mailbox or the socket behind it.
fn end_membership(driver: &Driver, membership: &Member, farewell: Option<&Farewell>) {
    close_mailbox(membership);
    if let Some(Target::Socket(socket)) = membership.target() {
        socket.close(farewell);
    }
    if driver.remove(membership) {
        tell(membership);
    }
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
