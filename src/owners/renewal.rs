//! The exchange of statuses with a member, which renews the [lease](super::lease) of the node that asks.
//!
//! Members with a link send each other a [`Renewal`], which has only the [changes](super::delta) of the status. Through
//! a bridge, they send the whole status each time.
//!
//! Invariant: in either form, a message counts for a lease only if its receiver has the sender's status as of then.

use std::time::Duration;

use bytes::Bytes;

use super::host::{Host, refused};
use super::roster::{Reception, Route};
use super::wire::{Answer, Contents, Control, Renewal, Status};
use crate::requests::wire::encode;
use crate::types::{NodeId, Peer};

/// The time of a request.
#[derive(Clone, Copy)]
struct Asked {
    at: Duration,
    suspended: Duration,
}

impl Asked {
    fn now(host: &Host) -> Self {
        let at = host.driver.now();
        Self { at, suspended: host.driver.suspensions.total(at) }
    }

    /// Returns the time from which the answer counts. It is earlier if the machine has been suspended meanwhile.
    fn lease_start(self, host: &Host) -> Option<Duration> {
        self.at.checked_sub(Self::now(host).suspended.saturating_sub(self.suspended))
    }
}

/// Exchanges statuses with a member. Returns `true` if it has renewed this node's lease.
pub(super) async fn ask(host: &Host, peer: &Peer, route: &Route) -> bool {
    if route.is_bridged() || host.driver.session(peer).is_none() {
        return ask_whole(host, peer).await.is_accepted();
    }
    let mut reception = ask_short(host, peer).await;
    if reception == Reception::UnknownStatus {
        host.roster.lock().forget_sent_status(peer);
        reception = ask_short(host, peer).await;
    }
    reception.is_accepted()
}

async fn ask_whole(host: &Host, peer: &Peer) -> Reception {
    let (status, payload) = status_for(host, peer);
    let asked = Asked::now(host);
    match host.ask_with(peer, &Control::Status(status.into()), &payload).await {
        (Answer::Status(theirs), payload) => handle_whole(host, *theirs, &payload, asked.lease_start(host)),
        _ => Reception::NoMember,
    }
}

async fn ask_short(host: &Host, peer: &Peer) -> Reception {
    let asked = Asked::now(host);
    let Some((renewal, block)) = host.roster.lock().next_renewal(peer, asked.at) else {
        return Reception::NoMember;
    };
    // Never through a bridge, which the receiver would take for the sender.
    match host.ask_directly(peer, &Control::Renew(renewal), &block).await {
        (Answer::Renewed(theirs), block) if theirs.incarnation == peer.incarnation => {
            handle_short(host, peer, theirs.contents, &block, asked.lease_start(host))
        }
        (Answer::UnknownStatus, _) => Reception::UnknownStatus,
        _ => Reception::NoMember,
    }
}

/// Answers a member's status with this node's own.
pub(super) fn answer_whole(host: &Host, status: Status, payload: &[u8], now: Duration) -> Bytes {
    let from = status.from.clone();
    if !handle_whole(host, status, payload, None).is_accepted() {
        return refused();
    }
    let (own_status, own_payload) = status_for(host, &from);
    host.table.lock().handle_renewal(from, now);
    encode(&Answer::Status(own_status.into()), &own_payload)
}

/// Answers a member's renewal with this node's own.
pub(super) fn answer_short(
    host: &Host,
    from: NodeId,
    renewal: Renewal,
    block: &[u8],
    now: Duration,
) -> Bytes {
    let from = Peer::new(from, renewal.incarnation);
    match handle_short(host, &from, renewal.contents, block, None) {
        Reception::NoMember => return refused(),
        Reception::UnknownStatus => return encode(&Answer::UnknownStatus, b""),
        Reception::Known | Reception::News => {}
    }
    let Some((own, own_block)) = host.roster.lock().next_renewal(&from, now) else { return refused() };
    host.table.lock().handle_renewal(from, now);
    encode(&Answer::Renewed(own), &own_block)
}

/// Returns this node's status, and its payload.
fn status_for(host: &Host, peer: &Peer) -> (Status, Bytes) {
    let roster = host.roster.lock();
    (roster.status(peer), encode(&roster.status_payload(host.driver.now()), b""))
}

fn handle_whole(host: &Host, status: Status, payload: &[u8], asked: Option<Duration>) -> Reception {
    let Ok(payload) = postcard::from_bytes(payload) else { return Reception::NoMember };
    let reception = host.roster.lock().handle_status(status, payload, asked, host.driver.now());
    wake_watcher(host, reception);
    reception
}

fn handle_short(
    host: &Host,
    from: &Peer,
    contents: Contents,
    block: &[u8],
    asked: Option<Duration>,
) -> Reception {
    let reception = host.roster.lock().handle_renewal(from, contents, block, asked, host.driver.now());
    wake_watcher(host, reception);
    reception
}

fn wake_watcher(host: &Host, reception: Reception) {
    // Most statuses only extend a running lease, which changes no input of the table.
    if reception != Reception::Known || host.table.lock().facts().lease_expired {
        host.roster_changed.notify_one();
    }
}
