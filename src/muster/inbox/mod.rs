//! [`Inbox`]: one member with one mailbox, in any number of groups.

mod joining;

use std::borrow::Borrow;
use std::collections::HashSet;
use std::fmt;
use std::future::poll_fn;
use std::hash::{Hash, Hasher};
use std::ops::Deref;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use futures_core::Stream;

use self::joining::{Joining, Ticket};
use super::join_guard::{self, Membership};
use super::subscription::{inspect, ready};
use crate::delivery::{ClosedReason, Mailbox, MailboxOptions, Received};
use crate::driver::Driver;
use crate::driver::member::{Member, Target};
use crate::driver::registry::{RegisteredInbox, Registry};
use crate::error::JoinError;
use crate::runtime::coop;
use crate::runtime::sync::Mutex;
use crate::types::sort::sort;
use crate::types::{Group, MemberId};

/// The maximum number of joins that one call runs concurrently.
const CONCURRENT_JOINS: usize = 1024;

/// One connection's messages and gaps, from all the groups that it has joined.
///
/// Created by [`Muster::inbox`](crate::Muster::inbox). It is one member with one mailbox, whose limits and treatment of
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
    /// This lock comes before the registry's and the mailbox's.
    groups: Mutex<Groups>,
}

impl RegisteredInbox for Shared {
    fn mailbox(&self) -> Arc<Mailbox> {
        self.mailbox.clone()
    }

    fn groups(&self) -> Vec<Group> {
        let groups = self.groups.lock();
        let joined = groups.joined.iter().map(|joined| joined.0.group());
        joined.chain(groups.joining.groups()).cloned().collect()
    }
}

#[derive(Default)]
struct Groups {
    /// The joined groups. Each entry keeps its membership alive as a `Membership` guard would, and must be released.
    /// A removal ends the membership and leaves its entry here.
    joined: HashSet<Joined>,
    joining: Joining<Membership>,
}

impl Groups {
    /// Adds the entry of a membership, in place of a removed one. Returns `false` if it has an entry already.
    fn add(&mut self, member: Member, registry: &Registry) -> bool {
        if self.joined.len() == self.joined.capacity() {
            // The entries of removed memberships must not make the set grow.
            self.joined.retain(|joined| registry.contains(&joined.0));
        }
        let generation = member.generation();
        self.joined.replace(Joined(member)).is_none_or(|earlier| earlier.0.generation() != generation)
    }
}

/// A call that joins groups. Dropping it undoes the joins that it has not committed.
struct Call<'a> {
    groups: &'a Mutex<Groups>,
    tickets: Vec<Ticket>,
}

impl<'a> Call<'a> {
    fn begin(groups: &'a Mutex<Groups>, names: Vec<Group>) -> Self {
        let joining = &mut groups.lock().joining;
        Self { groups, tickets: names.into_iter().map(|name| joining.begin(name)).collect() }
    }
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        for ticket in &self.tickets {
            let unused = self.groups.lock().joining.end(ticket);
            drop(unused);
        }
    }
}

/// A membership, keyed by its group. The `Member` handle takes a third of the space of a group's name.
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

impl Inbox {
    pub(super) fn new(driver: &Arc<Driver>, id: MemberId, options: MailboxOptions) -> Self {
        let mailbox = driver.deliveries.mailbox(options);
        let shared = Shared { driver: Arc::downgrade(driver), id, mailbox, groups: Mutex::default() };
        let shared = Arc::new(shared);
        if !driver.registry.add_inbox(shared.id.number, shared.clone()) {
            let reason = if driver.is_stopped() { ClosedReason::Stopped } else { ClosedReason::Superseded };
            shared.mailbox.close(reason);
        }
        Self(InboxHandle(shared))
    }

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
    /// Joins `group`, as [`Muster::join`](crate::Muster::join) does. Does nothing if the inbox is in it already.
    ///
    /// # Errors
    /// Returns [`JoinError::InboxClosed`] if the inbox was closed or dropped, and otherwise the same errors as
    /// [`Muster::join`](crate::Muster::join).
    ///
    /// # Panics
    /// May panic if it is polled outside a [Tokio runtime](crate::Muster#tokio-runtime) with timers.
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
        let group = group.as_ref();
        let mut groups = self.0.groups.lock();
        if groups.joined.len() < groups.joined.capacity() / 8 {
            groups.joined.shrink_to_fit();
        }
        let was_joining = groups.joining.contains(group);
        let unused = groups.joining.cancel(group);
        let left = groups.joined.take(group);
        drop(groups);
        drop(unused);
        let was_joined = left.as_ref().is_some_and(|left| !self.was_removed(left));
        if let Some(left) = &left {
            self.release(left);
        }
        was_joined || was_joining
    }

    /// Leaves each of `groups`, like [`InboxHandle::leave`].
    pub fn leave_all(&self, groups: impl IntoIterator<Item: AsRef<[u8]>>) {
        for group in groups {
            self.leave(group);
        }
    }

    /// Returns the groups that the inbox has joined, sorted. A closed inbox has none.
    pub fn groups(&self) -> Vec<Group> {
        if self.0.mailbox.closed().is_some() {
            return Vec::new();
        }
        let groups = self.0.groups.lock();
        let current = groups.joined.iter().filter(|joined| !self.was_removed(joined));
        let mut names: Vec<Group> = current.map(|joined| joined.0.group().clone()).collect();
        drop(groups);
        sort(&mut names);
        names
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
        for joined in &joined {
            self.release(joined);
        }
        if let Some(driver) = self.0.driver.upgrade() {
            driver.registry.remove_inbox(self.0.id.number);
        }
    }

    /// Returns the reason why the inbox closed, or `None` while it is open.
    pub fn closed_reason(&self) -> Option<ClosedReason> {
        self.0.mailbox.closed()
    }

    /// True if a removal has ended the membership of this entry.
    fn was_removed(&self, Joined(member): &Joined) -> bool {
        match self.0.mailbox.closed() {
            Some(reason) => reason == ClosedReason::Removed,
            None => self.0.driver.upgrade().is_some_and(|driver| !driver.registry.contains(member)),
        }
    }

    /// Gives up the membership of an entry that was removed from `joined`, which leaves the group.
    fn release(&self, Joined(member): &Joined) {
        if let Some(driver) = self.0.driver.upgrade() {
            driver.release(member.group(), member.id().number, member.generation());
        }
    }

    fn check_join(&self, groups: &[Group]) -> Result<Arc<Driver>, JoinError> {
        let driver =
            self.0.driver.upgrade().filter(|driver| !driver.is_stopped()).ok_or(JoinError::Stopped)?;
        for group in groups {
            group.check(driver.config.max_group_len)?;
        }
        self.check_open(&driver)?;
        Ok(driver)
    }

    /// Joins all of `groups` concurrently, and adds them to the inbox only if every join succeeds.
    async fn join_groups(&self, groups: Vec<Group>) -> Result<(), JoinError> {
        let driver = coop::spend_on_error(self.check_join(&groups)).await?;
        if groups.is_empty() {
            coop::spend().await;
        }
        let call = Call::begin(&self.0.groups, groups);
        for chunk in call.tickets.chunks(CONCURRENT_JOINS) {
            let mut joins: Vec<_> =
                chunk.iter().map(|ticket| Box::pin(self.join_one(&driver, ticket))).collect();
            poll_fn(|context| {
                let mut outcome = Ok(());
                joins.retain_mut(|join| {
                    let Poll::Ready(result) = join.as_mut().poll(context) else { return true };
                    if result.is_err() {
                        outcome = result;
                    }
                    false
                });
                if outcome.is_ok() && !joins.is_empty() { Poll::Pending } else { Poll::Ready(outcome) }
            })
            .await?;
        }
        self.commit(&driver, &call)
    }

    /// Joins the group of `ticket`, and stores the membership until the whole call commits or is undone.
    async fn join_one(&self, driver: &Arc<Driver>, ticket: &Ticket) -> Result<(), JoinError> {
        // Shares the allocation of a long name with the group's other members.
        let members = driver.node.local_members(ticket.group().as_bytes());
        let group = members.iter().next().map_or(ticket.group(), |member| member.handle.group()).clone();
        drop(members);
        let target = Target::Mailbox(self.0.mailbox.clone());
        let guard = join_guard::join(driver, group, Some(self.0.id.number), target).await?;
        let mut groups = self.0.groups.lock();
        // The guard of a removed membership must not displace that of a later join.
        let unused = match guard.member(driver) {
            Some(_) => groups.joining.keep(ticket, guard),
            None => Some(guard),
        };
        drop(groups);
        drop(unused);
        Ok(())
    }

    /// Adds the groups of a call whose joins have all succeeded, except for those that were left meanwhile.
    fn commit(&self, driver: &Driver, call: &Call<'_>) -> Result<(), JoinError> {
        // Declared first, so that these guards are dropped after the lock.
        let mut unused = Vec::new();
        // Under the lock, so that `close` either finds these entries or has closed the mailbox before.
        let mut groups = self.0.groups.lock();
        self.check_open(driver)?;
        for ticket in &call.tickets {
            let Some(mut guard) = groups.joining.commit(ticket) else { continue };
            if guard.member(driver).is_some_and(|member| groups.add(member, &driver.registry)) {
                guard.forget();
            } else {
                unused.push(guard);
            }
        }
        Ok(())
    }

    fn check_open(&self, driver: &Driver) -> Result<(), JoinError> {
        match self.0.mailbox.closed() {
            None => Ok(()),
            Some(ClosedReason::Stopped | ClosedReason::Superseded) => Err(join_guard::closed(driver)),
            Some(ClosedReason::Left | ClosedReason::Overflow | ClosedReason::Removed) => {
                Err(JoinError::InboxClosed)
            }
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
