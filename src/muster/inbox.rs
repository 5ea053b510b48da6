//! [`Inbox`]: one member with one mailbox, in any number of groups.

use std::borrow::Borrow;
use std::collections::{HashMap, HashSet};
use std::fmt;
use std::future::poll_fn;
use std::hash::{Hash, Hasher};
use std::ops::Deref;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use futures_core::Stream;

use super::Muster;
use super::mailbox::{inspect, ready};
use super::membership::{self, Membership};
use crate::delivery::{ClosedReason, Mailbox, MailboxOptions, Received};
use crate::driver::Driver;
use crate::driver::member::{Member, Target};
use crate::error::JoinError;
use crate::sync::Mutex;
use crate::types::{Group, MemberId};

/// The joins of one call that are in progress together.
const CONCURRENT_JOINS: usize = 1024;

/// One connection's messages and gaps, from all the groups that it has joined.
///
/// Created by [`Muster::inbox`]. It is one member with one mailbox, whose limits and treatment of
/// [slow readers](crate::Subscription#bursts-and-slow-readers) are those of a subscription. It joins and leaves groups
/// through the methods of [`InboxHandle`]. Dropping the inbox leaves all of them.
///
/// The [`Stream`] yields each group's messages in order, and a [`Gap`](crate::Gap) where some are or may be missing.
/// [`Gap::group`](crate::Gap::group) tells which group to reload. So if a busy group fills the mailbox, a quiet
/// group's dropped message still has its gap.
///
/// # Examples
/// ```
/// # use muster_router::{Muster, Received, transport::memory::Network};
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let muster = Muster::builder("rooms").transport(Network::new().node("a")).start().await?;
/// let mut inbox = muster.inbox();
/// inbox.join_all(["room:42", "user:7"]).await?;
/// muster.broadcast("user:7", "hello").await?;
/// match inbox.recv().await.ok_or("closed")? {
///     Received::Message(message) => println!("{}: {:?}", message.group(), message.payload()),
///     Received::Gap(gap) => match gap.group() {
///         Some(group) => println!("reload {group}"),
///         None => println!("reload every room"),
///     },
/// }
/// # Ok(())
/// # }
/// ```
pub struct Inbox(InboxHandle);

/// Joins and leaves groups for an [`Inbox`], from any task. Cheap to clone.
///
/// A handle keeps neither the inbox open nor the scope running.
#[derive(Clone)]
pub struct InboxHandle(Arc<Shared>);

struct Shared {
    driver: Weak<Driver>,
    id: MemberId,
    mailbox: Arc<Mailbox>,
    /// This lock comes before a call's, the registry's and the mailbox's.
    groups: Mutex<Groups>,
}

#[derive(Default)]
struct Groups {
    /// Each entry stands for one guard of its membership.
    joined: HashSet<Joined>,
    calls: Vec<Weak<Call>>,
}

/// The groups of a join in progress that have not been left since, with the guards that it has so far.
type Call = Mutex<HashMap<Group, Option<Membership>>>;

/// A membership, keyed by its group. The handle takes a third of the space of a name.
struct Joined(Member);

impl Borrow<[u8]> for Joined {
    fn borrow(&self) -> &[u8] {
        self.0.group().as_bytes()
    }
}

impl Hash for Joined {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.0.group().hash(state);
    }
}

impl PartialEq for Joined {
    fn eq(&self, other: &Self) -> bool {
        self.0.group() == other.0.group()
    }
}

impl Eq for Joined {}

impl Muster {
    /// Creates an [`Inbox`] that is in no group yet. Use one for each connection.
    ///
    /// Its mailbox holds 1024 messages, within a [byte limit](MailboxOptions).
    pub fn inbox(&self) -> Inbox {
        self.inbox_with(MailboxOptions::default())
    }

    /// Creates an [`Inbox`] with the given mailbox limits and overflow policy.
    pub fn inbox_with(&self, options: MailboxOptions) -> Inbox {
        let (driver, id) = (self.driver(), self.new_member());
        let mailbox = driver.mailbox(options);
        if !driver.registry.add_inbox(id.number, &mailbox) {
            mailbox.close(if driver.is_stopped() { ClosedReason::Stopped } else { ClosedReason::Superseded });
        }
        let shared = Shared { driver: Arc::downgrade(driver), id, mailbox, groups: Mutex::default() };
        Inbox(InboxHandle(Arc::new(shared)))
    }
}

impl Inbox {
    /// Receives the next message or gap, in order of arrival.
    ///
    /// Returns `None` once the inbox is [closed](InboxHandle::closed_reason) and everything has been read. An inbox
    /// without groups stays open.
    ///
    /// # Cancel safety
    /// This method is cancel safe. If the future is dropped before it completes, nothing was removed from the mailbox.
    pub async fn recv(&mut self) -> Option<Received> {
        poll_fn(|context| self.0.0.mailbox.poll_in_budget(context, Mailbox::poll_item)).await
    }

    /// Receives the next message or gap without waiting. Returns `None` if there is neither.
    pub fn try_recv(&mut self) -> Option<Received> {
        ready(inspect(&self.0.0.mailbox, &self.0.0.driver).poll_item(None))
    }

    /// Returns a handle for another task.
    pub fn handle(&self) -> InboxHandle {
        self.0.clone()
    }
}

impl InboxHandle {
    /// Joins `group`, as [`Muster::join`] does. Does nothing if the inbox is in it already.
    ///
    /// # Errors
    /// Returns [`JoinError::InboxClosed`] if the inbox was closed or dropped, and otherwise the same errors as
    /// [`Muster::join`].
    ///
    /// # Cancel safety
    /// This method is cancel safe: if the future is dropped before it completes, the join is undone.
    pub async fn join(&self, group: impl Into<Group>) -> Result<(), JoinError> {
        self.join_groups(vec![group.into()]).await
    }

    /// Joins all of `groups`, or none. The joins run together, so a thousand take about one round trip.
    ///
    /// # Errors
    /// Returns the first error of [`InboxHandle::join`]. The inbox is then in the same groups as before, but may have
    /// received messages from the others.
    ///
    /// # Cancel safety
    /// This method is cancel safe: if the future is dropped before it completes, all its joins are undone.
    pub fn join_all<I: IntoIterator<Item: Into<Group>>>(
        &self,
        groups: I,
    ) -> impl Future<Output = Result<(), JoinError>> + use<'_, I> {
        // Not `async`, so that the future is `Send` whatever the iterator.
        self.join_groups(groups.into_iter().map(Into::into).collect())
    }

    /// Leaves `group` at once. Returns `false` if the inbox was not in it. Buffered messages remain readable.
    ///
    /// This also undoes a join of `group` that is still in progress, whose call goes on with its other groups.
    pub fn leave(&self, group: impl AsRef<[u8]>) -> bool {
        let (left, calls) = {
            let Groups { joined, calls } = &mut *self.0.groups.lock();
            if joined.len() < joined.capacity() / 8 {
                joined.shrink_to_fit();
            }
            let calls = calls.iter().filter_map(Weak::upgrade);
            let calls: Vec<_> =
                calls.map(|call| (call.clone(), call.lock().remove(group.as_ref()))).collect();
            (joined.take(group.as_ref()), calls)
        };
        left.map(|left| self.release(&left)).is_some() || calls.iter().any(|(_, guard)| guard.is_some())
    }

    /// Leaves each of `groups`, like [`InboxHandle::leave`].
    pub fn leave_all(&self, groups: impl IntoIterator<Item: AsRef<[u8]>>) {
        groups.into_iter().for_each(|group| _ = self.leave(group));
    }

    /// Returns the groups that the inbox has joined, sorted. A closed inbox has none.
    pub fn groups(&self) -> Vec<Group> {
        let mut groups: Vec<Group> = match self.0.mailbox.closed() {
            None => self.0.groups.lock().joined.iter().map(|joined| joined.0.group().clone()).collect(),
            Some(_) => Vec::new(),
        };
        groups.sort_unstable();
        groups
    }

    /// Returns the member's id, which is the same in all its groups, for example for
    /// [`BroadcastOptions::except`](crate::BroadcastOptions::except).
    pub fn id(&self) -> &MemberId {
        &self.0.id
    }

    /// Leaves all groups and refuses further joins. The stream yields the buffered items and then ends.
    pub fn close(&self) {
        self.0.mailbox.close(ClosedReason::Left);
        let joined = Vec::from_iter(std::mem::take(&mut self.0.groups.lock().joined));
        joined.iter().for_each(|joined| self.release(joined));
        self.0.driver.upgrade().inspect(|driver| driver.registry.remove_inbox(self.0.id.number));
    }

    /// Returns the reason why the inbox closed, or `None` while it is open.
    pub fn closed_reason(&self) -> Option<ClosedReason> {
        self.0.mailbox.closed()
    }

    fn release(&self, Joined(member): &Joined) {
        if let Some(driver) = self.0.driver.upgrade() {
            driver.release(member.group(), member.id().number, member.generation());
        }
    }

    async fn join_groups(&self, groups: Vec<Group>) -> Result<(), JoinError> {
        let driver =
            self.0.driver.upgrade().filter(|driver| !driver.is_stopped()).ok_or(JoinError::Stopped)?;
        groups.iter().try_for_each(|group| group.check(driver.config.max_group_len))?;
        self.check_open(&driver)?;
        let call = Arc::new(Call::new(groups.iter().map(|group| (group.clone(), None)).collect()));
        {
            let calls = &mut self.0.groups.lock().calls;
            calls.retain(|call| call.strong_count() > 0);
            calls.push(Arc::downgrade(&call));
        }
        // Returns a guard that is not needed, so that it is dropped outside the lock.
        let keep = |guard: Membership| match call.lock().get_mut(guard.group()) {
            Some(slot) => slot.replace(guard),
            None => Some(guard),
        };
        for chunk in groups.chunks(CONCURRENT_JOINS) {
            let mut joins: Vec<_> = chunk.iter().map(|group| Box::pin(self.guard(&driver, group))).collect();
            poll_fn(|context| {
                let mut outcome = Ok(());
                joins.retain_mut(|join| match join.as_mut().poll(context) {
                    Poll::Ready(Ok(guard)) => (drop(keep(guard)), false).1,
                    Poll::Ready(Err(error)) => (outcome = Err(error), false).1,
                    Poll::Pending => true,
                });
                if outcome.is_ok() && !joins.is_empty() { Poll::Pending } else { Poll::Ready(outcome) }
            })
            .await?;
        }
        // Under the lock, so that `close` either finds these entries or has closed the mailbox before.
        let Groups { joined, calls } = &mut *self.0.groups.lock();
        calls.retain(|other| other.strong_count() > 0 && other.as_ptr() != Arc::as_ptr(&call));
        calls.shrink_to_fit();
        self.check_open(&driver)?;
        for guard in call.lock().values_mut().flatten() {
            let member = driver.registry.member(guard.group(), self.0.id.number);
            if member.is_some_and(|member| joined.insert(Joined(member))) {
                guard.forget();
            }
        }
        Ok(())
    }

    async fn guard(&self, driver: &Arc<Driver>, group: &Group) -> Result<Membership, JoinError> {
        // Shares the allocation of a long name with the group's other members.
        let known =
            driver.node.local_members(group.as_bytes()).iter().next().map(|it| it.handle.group().clone());
        let (group, target) =
            (known.unwrap_or_else(|| group.clone()), Target::Mailbox(self.0.mailbox.clone()));
        membership::join(driver, group, Some(self.0.id.number), target).await
    }

    fn check_open(&self, driver: &Driver) -> Result<(), JoinError> {
        match self.0.mailbox.closed() {
            None => Ok(()),
            Some(ClosedReason::Stopped | ClosedReason::Superseded) => Err(membership::closed(driver)),
            Some(ClosedReason::Left | ClosedReason::Overflow) => Err(JoinError::InboxClosed),
        }
    }
}

impl Deref for Inbox {
    type Target = InboxHandle;

    fn deref(&self) -> &InboxHandle {
        &self.0
    }
}

impl Stream for Inbox {
    type Item = Received;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Received>> {
        self.0.0.mailbox.poll_in_budget(context, Mailbox::poll_item)
    }
}

impl Drop for Inbox {
    fn drop(&mut self) {
        self.close();
    }
}

impl fmt::Debug for InboxHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let groups = self.0.groups.lock().joined.len();
        f.debug_struct("Inbox")
            .field("id", self.id())
            .field("groups", &groups)
            .field("waiting", &self.0.mailbox.len())
            .field("closed", &self.closed_reason())
            .finish()
    }
}

impl fmt::Debug for Inbox {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
