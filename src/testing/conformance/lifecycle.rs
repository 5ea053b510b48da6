//! The rules about starting and stopping: duplicate names, restarts, discovery and refused terms.

use std::sync::Arc;

use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::frames::no_link;
use super::load::{exchange, join, numbered};
use super::nodes::{Node, Nodes, linked, terms};
use super::recorder::Ended;
use super::{Harness, Recorder, Verdict};
use crate::transport::{Inbound, Lane, Receiver, SendError, Terms, TransportError};
use crate::types::Peer;

/// Checks that a second node under a running node's name fails to start and does not disturb the first.
pub async fn duplicate_identity(harness: &dyn Harness) -> Verdict {
    let nodes = Nodes::new(harness);
    if !harness.refuses_duplicates() {
        harness.skipped("duplicate_identity", "duplicates are not refused at once");
        return Ok(());
    }
    let (a, b) = nodes.pair().await?;
    let duplicate = harness.transport("a").await;
    let recorder = Recorder::new(nodes.clock.clone(), harness.patience());
    let receiver: Arc<dyn Receiver> = recorder.clone();
    let started =
        timeout(harness.patience(), duplicate.start(Inbound::new(Arc::downgrade(&receiver), terms())));
    match started.await {
        Ok(Err(_)) => {}
        Ok(Ok(peer)) => {
            let hint = "if that is intended, return false from Harness::refuses_duplicates";
            return Err(format!("{peer} started while {} was live; {hint}", a.me));
        }
        Err(_) => return Err("the second start did not return".to_owned()),
    }
    recorder.end(Ended::Shutdown);
    exchange(&a, &b, 1).await?;
    if b.recorder.with(|log| log.downs_of(&a.me)) > 0 {
        return Err(format!("{} was reported down because of a refused duplicate", a.me));
    }
    recorder.with(|log| match log.events.len() {
        0 => Ok(()),
        more => Err(format!("a refused duplicate received {more} reports")),
    })?;
    // The name is free again after its holder has shut down.
    a.shutdown().await?;
    let next = nodes.start_on(duplicate, terms()).await?;
    linked(&next, &b).await?;
    exchange(&next, &b, 2).await?;
    nodes.finish().await
}

/// Checks that a transport value can start again after `shutdown`, with a higher incarnation.
pub async fn restart_on_the_same_value(harness: &dyn Harness) -> Verdict {
    let nodes = Nodes::new(harness);
    let (mut a, b) = nodes.pair().await?;
    for round in 0..5 {
        exchange(&a, &b, round).await?;
        a.shutdown().await?;
        let next = nodes.start_on(a.transport.clone(), terms()).await?;
        if next.me.incarnation <= a.me.incarnation {
            return Err(format!("{} restarted as {}", a.me, next.me));
        }
        linked(&next, &b).await?;
        if b.recorder.with(|log| (log.ups_of(&a.me), log.downs_of(&a.me)) != (1, 1)) {
            return Err(format!("{} was not up once and down once before {}", a.me, next.me));
        }
        a = next;
    }
    exchange(&a, &b, 9).await?;
    nodes.finish().await
}

/// Checks that a second `start` of a running transport fails and has no effect.
pub async fn double_start(harness: &dyn Harness) -> Verdict {
    let nodes = Nodes::new(harness);
    let (a, b) = nodes.pair().await?;
    let recorder = Recorder::new(nodes.clock.clone(), harness.patience());
    let receiver: Arc<dyn Receiver> = recorder.clone();
    match a.transport.start(Inbound::new(Arc::downgrade(&receiver), terms())).await {
        Err(TransportError::AlreadyStarted { node }) if node == a.me.node => {}
        other => return Err(format!("a second start returned {other:?}, expected AlreadyStarted")),
    }
    exchange(&a, &b, 1).await?;
    if b.recorder.with(|log| log.downs_of(&a.me)) > 0 || recorder.with(|log| !log.events.is_empty()) {
        return Err("a second start that was refused had an effect".to_owned());
    }
    nodes.finish().await
}

/// Sends until the transport returns `NoLink`.
fn spawn_endless(from: &Node, to: &Peer, lane: Lane) -> JoinHandle<Verdict> {
    let from = from.clone();
    let to = to.clone();
    tokio::spawn(async move {
        for number in 0_u64.. {
            match from.send(&to, numbered(lane, 1, number)).await {
                Ok(()) => {}
                Err(SendError::NoLink(_)) => break,
                Err(error) => return Err(format!("{}: a send to {to} failed with {error:?}", from.me)),
            }
            tokio::task::yield_now().await;
        }
        Ok(())
    })
}

/// Checks that a node can shut down while it and its peers send: it receives no further report, and every
/// sender eventually gets `NoLink`.
pub async fn shutdown_while_sending(harness: &dyn Harness) -> Verdict {
    let nodes = Nodes::new(harness);
    let (a, b) = nodes.pair().await?;
    let c = nodes.start("c").await?;
    linked(&a, &c).await?;
    linked(&b, &c).await?;
    let mut tasks = Vec::new();
    for (from, to) in [(&a, &b), (&b, &a), (&c, &a)] {
        for lane in Lane::ALL {
            tasks.push(spawn_endless(from, &to.me, lane));
        }
    }
    for (at, from) in [(&a, &b), (&b, &a), (&a, &c)] {
        at.recorder.until("the first frames of the load", |log| log.frames_from(&from.me) > 200).await?;
    }
    a.shutdown().await?;
    for other in [&b, &c] {
        other.recorder.until(&format!("{} down", a.me), |log| log.downs_of(&a.me) == 1).await?;
    }
    for task in tasks {
        timeout(harness.patience(), join(task))
            .await
            .map_err(|_| format!("a sender never got NoLink after {} shut down", a.me))??;
    }
    exchange(&b, &c, 2).await?;
    nodes.finish().await
}

/// Checks that every start reports exactly once that discovery has settled, also without peers, and that a
/// peer that was already running is reported up.
pub async fn discovery_settles_once(harness: &dyn Harness) -> Verdict {
    let nodes = Nodes::new(harness);
    let a = nodes.start("a").await?;
    a.recorder.until("discovery settled", |log| log.settled == 1).await?;
    let b = nodes.start("b").await?;
    b.recorder.until("discovery settled", |log| log.settled == 1).await?;
    if !b.recorder.with(|log| log.ups_of(&a.me) == 1) {
        return Err(format!("{} settled before it reported {}, which was there", b.me, a.me));
    }
    a.recorder.until(&format!("{} up", b.me), |log| log.is_up(&b.me)).await?;
    b.shutdown().await?;
    let again = nodes.start_on(b.transport.clone(), terms()).await?;
    again.recorder.until("discovery settled after a restart", |log| log.settled == 1).await?;
    linked(&a, &again).await?;
    exchange(&a, &again, 1).await?;
    nodes.finish().await
}

/// Checks that every node of a full mesh receives one frame from every other. The mesh has `MUSTER_PEERS`
/// nodes, or else [`Harness::peers`].
pub async fn many_peers(harness: &dyn Harness) -> Verdict {
    let given = std::env::var("MUSTER_PEERS").ok().and_then(|n| n.parse().ok());
    let count = given.unwrap_or_else(|| harness.peers()).max(2);
    let nodes = Nodes::new(harness);
    let mut mesh = Vec::new();
    for number in 0..count {
        mesh.push(nodes.start(&format!("n{number:04}")).await?);
    }
    for node in &mesh {
        node.recorder.until("all peers up", |log| log.up.len() == count - 1).await?;
    }
    for from in &mesh {
        for to in mesh.iter().filter(|to| to.me != from.me) {
            from.must_send(&to.me, numbered(Lane::Data, 1, 0)).await?;
        }
    }
    for node in &mesh {
        node.recorder.until("a frame from every peer", |log| log.frames.len() == count - 1).await?;
        let repeated = node.recorder.with(|log| {
            let (peer, _) = log.frames.iter().find(|(_, frames)| **frames != 1)?;
            Some(peer.clone())
        });
        if let Some(peer) = repeated {
            return Err(format!("{} got more than one frame of {peer}", node.me));
        }
    }
    nodes.finish().await
}

/// Checks that nodes on one network connect only if their [`Terms`] are equal.
pub async fn other_terms_are_refused(harness: &dyn Harness) -> Verdict {
    let nodes = Nodes::new(harness);
    let others = [
        Terms { scope: "another".to_owned(), ..terms() },
        Terms { vnodes: 65, ..terms() },
        Terms { protocol: 2, ..terms() },
    ];
    let a = nodes.start("a").await?;
    for (number, other) in others.into_iter().enumerate() {
        let mismatched = harness.transport(&format!("x{number}")).await;
        let mismatched = nodes.start_on(mismatched, other.clone()).await?;
        let its_peer = harness.transport(&format!("y{number}")).await;
        let its_peer = nodes.start_on(its_peer, other).await?;
        linked(&mismatched, &its_peer).await?;
        exchange(&mismatched, &its_peer, 1).await?;
        no_link(
            a.try_send(&mismatched.me, numbered(Lane::Data, 1, 0)),
            &numbered(Lane::Data, 1, 0),
            &mismatched.me,
        )?;
    }
    let b = nodes.start("b").await?;
    linked(&a, &b).await?;
    exchange(&a, &b, 1).await?;
    for (node, peer) in [(&a, &b), (&b, &a)] {
        let mismatched: Vec<Peer> =
            node.recorder.with(|log| log.ups.keys().filter(|up| **up != peer.me).cloned().collect());
        if !mismatched.is_empty() {
            return Err(format!("{} was linked to {mismatched:?}, whose terms differ", node.me));
        }
    }
    nodes.finish().await
}
