//! The task of one partition, which claims it and lets the tenant own it.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::sleep;

use super::host::Host;
use super::roster::Members;
use super::tenant::Tenant;
use super::wire::{Answer, CHUNK_LEN, Control, Grant};
use super::{Acquired, Inherited};
use crate::cache::PartitionId;

/// The range of the pause after a refused claim, which doubles each time.
const MIN_BACK_OFF: Duration = Duration::from_millis(2);
const MAX_BACK_OFF: Duration = Duration::from_millis(250);
/// The pause before a partition that has failed to start is claimed again.
const FAILURE_DELAY: Duration = Duration::from_secs(1);

/// Owns the partition whenever the table says so. Returns once a draining node is done with it.
pub(super) async fn run<T: Tenant>(host: Arc<Host>, tenant: Arc<T>, partition: u32) {
    let mut back_off = MIN_BACK_OFF;
    while let Some(claim) = Claim::next(&host, partition).await {
        let Some((token, state)) = claim.make().await else {
            host.table.lock().handle_end(partition, Inherited::Lost);
            back_off = MAX_BACK_OFF.min(2 * back_off);
            sleep(back_off).await;
            continue;
        };
        back_off = MIN_BACK_OFF;
        host.wake(partition);
        let released = tenant.own(Acquired { partition: PartitionId::new(partition), token, state }).await;
        host.table.lock().handle_end(partition, released);
        let is_failing = host.failures.lock().is_failing(partition);
        sleep(if is_failing { FAILURE_DELAY } else { Duration::ZERO }).await;
    }
}

/// One attempt to get a partition.
struct Claim<'a> {
    host: &'a Arc<Host>,
    partition: u32,
    /// The members that are asked, and their hash.
    members: Members,
    hash: u64,
}

impl<'a> Claim<'a> {
    /// Waits until the partition is wanted here. Returns `None` once a draining node is done with it.
    async fn next(host: &'a Arc<Host>, partition: u32) -> Option<Self> {
        let begun = host.until(partition, |table| match table.is_done_with(partition) {
            true => Some(None),
            false => table.begin_claim(partition).map(Some),
        });
        let (members, hash) = begun.await?;
        Some(Self { host, partition, members, hash })
    }

    /// Returns the token and the state, or `None` if the claim has failed.
    async fn make(&self) -> Option<(u64, Inherited)> {
        let Self { host, partition, ref members, hash } = *self;
        let ask = |demand| host.ask_all(members, Control::Claim { partition, members: hash, demand });
        let mut answers = ask(false).await;
        let mut pause = Duration::ZERO;
        // An owner is asked to release only while every member supports the claim. Otherwise nobody might succeed it.
        while answers.contains(&Answer::Owned) && !answers.contains(&Answer::Refused) {
            sleep(pause).await;
            pause = (2 * pause).clamp(MIN_BACK_OFF, MAX_BACK_OFF);
            host.table.lock().may_continue(partition, members).then_some(())?;
            answers = ask(true).await;
        }
        let free =
            |answer| if let Answer::Free { clock, report } = answer { Some((clock, report)) } else { None };
        let reports = answers.into_iter().map(free).collect::<Option<_>>()?;
        let choice = host.table.lock().choose(partition, reports, host.driver.now());
        let bytes = match &choice.source {
            Some(source) => self.fetch(source, choice.grant.token).await?,
            None => Bytes::new(),
        };
        host.table.lock().park(partition, &choice, bytes);
        if !self.announce(choice.grant).await {
            return None;
        }
        host.table.lock().acquire(partition, members)
    }

    /// Returns `true` if every member has accepted the grant. Relays hear of it last, because a draining one then stops.
    async fn announce(&self, grant: Grant) -> bool {
        let announce = Control::Announce { partition: self.partition, grant };
        let members = self.members.clone().into_iter();
        let (relayed, direct): (Members, Members) = members.partition(|(_, route)| route.via.is_some());
        for members in [relayed, direct] {
            let answers = self.host.ask_all(&members, announce.clone()).await;
            if answers.iter().any(|answer| *answer != Answer::Done) {
                return false;
            }
        }
        true
    }

    async fn fetch(&self, source: &Grant, clock: u64) -> Option<Bytes> {
        let (partition, token) = (self.partition, source.token);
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
