//! The task of one partition, which claims it and then runs the application's code in it.
//!
//! `table` decides when to claim and release, and describes the steps of a claim.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::sleep;

use super::host::{Host, is_direct};
use super::roster::MemberRoutes;
use super::table::{AskedMembers, Support};
use super::tenant::{Merge, Tenant};
use super::wire::{ACTORS_PER_MESSAGE, ActorId, Answer, CHUNK_LEN, Control, Grant, Kind};
use super::{Acquired, Inherited};
use crate::driver::gather::gather;
use crate::runtime::timing::exponential;
use crate::types::Peer;

/// The first pause after a refused claim, and between two demands to an owner. Both double up to [`MAX_BACK_OFF`].
const CLAIM_BACK_OFF: Duration = Duration::from_millis(4);
const DEMAND_BACK_OFF: Duration = Duration::from_millis(2);
const MAX_BACK_OFF: Duration = Duration::from_millis(250);
/// The pause before a partition that has failed to start is claimed again.
const FAILURE_DELAY: Duration = Duration::from_secs(1);

/// Owns the partition whenever the table says so. Returns once a draining node is done with it.
pub(super) async fn run<T: Tenant>(host: Arc<Host>, tenant: Arc<T>, partition: u32) {
    let mut refusals: u32 = 0;
    while let Some(claim) = Claim::next(&host, partition).await {
        let Some(acquired) = claim.make(T::MERGE).await else {
            host.table.lock().handle_end(partition, Inherited::Lost);
            refusals = refusals.saturating_add(1);
            sleep(exponential(CLAIM_BACK_OFF, MAX_BACK_OFF, refusals)).await;
            continue;
        };
        refusals = 0;
        host.wake(partition);
        let released = tenant.own(acquired).await;
        host.table.lock().handle_end(partition, released);
        let is_failing = host.failures.lock().is_failing(partition);
        sleep(if is_failing { FAILURE_DELAY } else { Duration::ZERO }).await;
    }
}

/// One attempt to get a partition.
struct Claim<'a> {
    host: &'a Arc<Host>,
    partition: u32,
    members: AskedMembers,
}

impl<'a> Claim<'a> {
    /// Waits until the partition is wanted here. Returns `None` once a draining node is done with it.
    async fn next(host: &'a Arc<Host>, partition: u32) -> Option<Self> {
        // The outer `Some` ends the wait.
        let begun = host.until(partition, |table| {
            if table.is_done_with(partition) {
                return Some(None);
            }
            table.begin_claim(partition).map(Some)
        });
        let members = begun.await?;
        Some(Self { host, partition, members })
    }

    /// Runs the claim. Returns the fencing token and the inherited state, or `None` if the claim has failed.
    async fn make(&self, merge: Option<Merge>) -> Option<Acquired> {
        let host = self.host;
        let support = self.gather_support().await?;
        let choice = host.table.lock().choose(self.partition, support, host.driver.now());
        let bytes = match &choice.source {
            Some(source) => self.fetch(source, choice.grant.token).await?,
            None => Bytes::new(),
        };
        let mut state = choice.kind.with(bytes);
        if let Some(merge) = merge {
            // The list of the leaving actors has been lost with its owner, so their nodes are asked for them.
            if choice.kind == Kind::Lost && choice.rivals.is_empty() {
                for (holder, theirs) in self.gather_lists(choice.grant.root).await? {
                    let losers = merge(&mut state, &holder, &theirs);
                    self.dismiss(&holder, &losers).await?;
                }
            }
            // A rival behind a bridge is not asked. It refuses the grant until its actors have all stopped.
            for rival in choice.rivals.iter().filter(|rival| is_direct(&host.driver, &rival.owner.node)) {
                let theirs = self.fetch(rival, choice.grant.token).await?;
                let losers = merge(&mut state, &rival.owner, &theirs);
                self.dismiss(&rival.owner, &losers).await?;
            }
        }
        host.table.lock().park(self.partition, &choice.grant, state);
        if !self.announce(choice.grant).await {
            return None;
        }
        host.table.lock().acquire(self.partition, &self.members)
    }

    /// Returns the pages of the lists of leaving actors, each with its node. Returns `None` if an answer is
    /// missing, because that node may count its actors as listed by `root`.
    async fn gather_lists(&self, root: u64) -> Option<Vec<(Peer, Bytes)>> {
        let driver = &self.host.driver;
        let mut nodes: Vec<Peer> = self.members.routes.keys().cloned().collect();
        nodes.push(driver.node.me().clone());
        nodes.retain(|peer| is_direct(driver, &peer.node));
        let answers = gather(&driver.runtime, nodes.clone(), |peer| {
            fetch_list(self.host.clone(), peer.clone(), self.partition, root)
        });
        let answers = answers.await;
        if answers.len() < nodes.len() {
            return None;
        }
        let mut lists = Vec::new();
        for (holder, pages) in answers {
            lists.extend(pages?.into_iter().map(|page| (holder.clone(), page)));
        }
        Some(lists)
    }

    /// Ends the actors on `holder` that have lost a merge. Returns `None` if they may still run.
    async fn dismiss(&self, holder: &Peer, losers: &[ActorId]) -> Option<()> {
        for actors in losers.chunks(ACTORS_PER_MESSAGE) {
            let dismiss = Control::Dismiss { partition: self.partition, actors: actors.to_vec() };
            let (Answer::Done, _) = self.host.ask(holder, &dismiss).await else { return None };
        }
        Some(())
    }

    /// Asks the members until none of them owns the partition. Returns `None` if one refuses, or the claim is outdated.
    async fn gather_support(&self) -> Option<Vec<Support>> {
        let mut answers = self.ask_members(false).await;
        let mut demands: u32 = 0;
        // An owner is asked to release only while every member supports the claim. The partition might otherwise be
        // left without an owner.
        while answers.contains(&Answer::Owned) && !answers.contains(&Answer::Refused) {
            sleep(exponential(DEMAND_BACK_OFF, MAX_BACK_OFF, demands)).await;
            demands = demands.saturating_add(1);
            if !self.host.table.lock().may_continue(self.partition, &self.members) {
                return None;
            }
            answers = self.ask_members(true).await;
        }
        let mut support = Vec::with_capacity(answers.len());
        for answer in answers {
            let Answer::Free { clock, report } = answer else { return None };
            support.push(Support { clock, report });
        }
        Some(support)
    }

    /// Sends the claim to every member. With `demand`, an owner begins to release.
    async fn ask_members(&self, demand: bool) -> Vec<Answer> {
        let claim = Control::Claim { partition: self.partition, members: self.members.hash, demand };
        self.host.ask_all(&self.members.routes, claim).await
    }

    /// Returns `true` if every member has accepted the grant. The members behind bridges get it first, because a
    /// draining bridge may stop as soon as it has the grant.
    async fn announce(&self, grant: Grant) -> bool {
        let announce = Control::Announce { partition: self.partition, grant };
        let routes = self.members.routes.clone().into_iter();
        let (bridged, direct): (MemberRoutes, MemberRoutes) =
            routes.partition(|(_, route)| route.is_bridged());
        for members in [bridged, direct] {
            let answers = self.host.ask_all(&members, announce.clone()).await;
            if answers.iter().any(|answer| *answer != Answer::Done) {
                return false;
            }
        }
        true
    }

    /// Fetches the state that was released under the grant `source`, in chunks. The node that has it advances its token
    /// clock to `clock`, so that its later tokens are not below this claim's.
    async fn fetch(&self, source: &Grant, clock: u64) -> Option<Bytes> {
        let partition = self.partition;
        let token = source.token;
        if source.owner == *self.host.driver.node.me() {
            return self.host.table.lock().parked(partition, token);
        }
        let mut bytes = Vec::new();
        loop {
            let fetch = Control::Fetch { partition, token, offset: bytes.len() as u64, clock };
            let (Answer::Done, chunk) = self.host.ask(&source.owner, &fetch).await else { return None };
            bytes.extend_from_slice(&chunk);
            if chunk.len() < CHUNK_LEN {
                return Some(bytes.into());
            }
        }
    }
}

/// Returns the pages of `holder`'s list of leaving actors, or `None` if it has not answered.
async fn fetch_list(host: Arc<Host>, holder: Peer, partition: u32, root: u64) -> Option<Vec<Bytes>> {
    let mut pages = Vec::new();
    let mut from = ActorId::default();
    loop {
        let (answer, page) = host.ask(&holder, &Control::List { partition, root, from }).await;
        pages.push(page);
        match answer {
            Answer::Done => return Some(Vec::new()),
            Answer::Listed { next: None } => return Some(pages),
            Answer::Listed { next: Some(next) } if next > from => from = next,
            _ => return None,
        }
    }
}
