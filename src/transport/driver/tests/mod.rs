//! Tests of the driver's task, on a network that carries nothing.

#[cfg(all(muster_loom, feature = "tcp-no-provider"))]
mod interleavings;

use std::sync::Weak;
use std::time::Duration;

use super::*;
use crate::transport::{Receiver, Terms};

/// A receiver that is never alive.
pub(crate) enum NoReceiver {}

impl Receiver for NoReceiver {
    fn peer_up(&self, _: Peer) {}
    fn peer_suspect(&self, _: &Peer) {}
    fn peer_resumed(&self, _: &Peer) {}
    fn peer_down(&self, _: &Peer) {}
    fn discovery_settled(&self) {}
    fn frame(&self, _: &Peer, _: Frame) {}
}

/// Returns a handle whose reports are discarded.
pub(crate) fn no_inbound() -> Inbound {
    Inbound::new(Weak::<NoReceiver>::new(), Terms { scope: "s".into(), vnodes: 8, protocol: 1 })
}

struct Shared(LinkDriver);

impl AsRef<LinkDriver> for Shared {
    fn as_ref(&self) -> &LinkDriver {
        &self.0
    }
}

/// A network that always has more input.
struct Flood;

impl Io for Flood {
    fn read(&mut self) -> bool {
        true
    }
    fn handle_linked(&mut self, _: &NodeId) {}
    fn handle_refused(&mut self, _: RawId, _: Option<&NodeId>, _: &Refusal) -> bool {
        false
    }
    fn discover(&mut self, _: Time) {}
    fn poll_tried(&mut self, _: Time) -> bool {
        true
    }
    fn unreachable(&self) -> Vec<String> {
        Vec::new()
    }
    fn poll_timeout(&self) -> Option<Time> {
        None
    }
}

// Catches: firing timers only when no input is waiting.
#[tokio::test(start_paused = true)]
async fn continuous_input_does_not_delay_timers() {
    let (me, config) = (Peer::new(NodeId::new("a").unwrap(), Incarnation::MIN), LinkConfig::default());
    let (driver, alive) = LinkDriver::new(me, no_inbound(), config.clone());
    let shared = Arc::new(Shared(driver));
    let task = tokio::spawn(run(shared.clone(), Flood, alive));
    let quiet = shared.0.open(None, false, 1).unwrap().raw;
    let half = config.handshake_timeout / 2;
    for (time, closing) in [(half, false), (half + Duration::from_millis(60), true)] {
        tokio::time::advance(time).await;
        tokio::task::yield_now().await;
        assert_eq!(shared.0.links(|links| links.is_closing(quiet)), closing);
    }
    shared.0.stop(Stop::Abort);
    task.await.unwrap();
}
