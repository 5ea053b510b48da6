//! The readers of different connections run side by side.

use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use muster_router::Peer;
use muster_router::transport::link::LinkConfig;
use muster_router::transport::{Frame, Inbound, Lane, Receiver, Terms, Transport};
use tokio::sync::Notify;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use crate::support::{WATCHDOG, tolerant_links, tolerant_tcp};

/// Logs its reports, and blocks in a frame with the head `block` until it is released.
struct Blocking {
    log: UnboundedSender<String>,
    release: Mutex<mpsc::Receiver<()>>,
    suspects: Notify,
}

impl Receiver for Blocking {
    fn peer_up(&self, peer: Peer) {
        let _ = self.log.send(format!("up {}", peer.node));
    }
    fn peer_suspect(&self, _: &Peer) {
        self.suspects.notify_one();
    }
    fn peer_resumed(&self, _: &Peer) {}
    fn peer_down(&self, peer: &Peer) {
        let _ = self.log.send(format!("down {}", peer.node));
    }
    fn discovery_settled(&self) {}
    fn frame(&self, peer: &Peer, frame: Frame) {
        let _ = self.log.send(format!("frame {}", peer.node));
        if frame.head == "block" {
            tokio::task::block_in_place(|| self.release.lock().unwrap().recv_timeout(WATCHDOG)).unwrap();
            let _ = self.log.send("released".into());
        }
    }
}

struct End {
    me: Peer,
    log: UnboundedReceiver<String>,
    release: mpsc::Sender<()>,
    receiver: Arc<Blocking>,
}

impl End {
    async fn start(transport: &impl Transport) -> Self {
        let ((logger, log), (release, released)) = (unbounded_channel(), mpsc::channel());
        let receiver =
            Arc::new(Blocking { log: logger, release: Mutex::new(released), suspects: Notify::new() });
        let terms = Terms { scope: "s".into(), vnodes: 8, protocol: 1 };
        let me = transport.start(Inbound::new(Arc::<Blocking>::downgrade(&receiver), terms)).await.unwrap();
        Self { me, log, release, receiver }
    }

    async fn next(&mut self) -> String {
        tokio::time::timeout(WATCHDOG / 2, self.log.recv()).await.unwrap().unwrap()
    }
}

// Catches: one report at a time on a node; writes that wait for a report; an acknowledgement that does not; a
// `peer_down` beside the peer's last frame
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_report_of_frames_holds_up_only_its_own_peer() {
    let a = tolerant_tcp("a").build().unwrap();
    let mut at_a = End::start(&a).await;
    let seed = a.local_addr().unwrap().to_string();
    // Without pings, only an unacknowledged frame raises a suspicion.
    let links = LinkConfig {
        suspect_after: Duration::from_millis(500),
        ping_interval: Some(WATCHDOG),
        ping_timeout: 2 * WATCHDOG,
        ..tolerant_links()
    };
    let [b, c] = ["b", "c"].map(|name| tolerant_tcp(name).link(links.clone()).seed(&seed).build().unwrap());
    let (mut at_b, mut at_c) = (End::start(&b).await, End::start(&c).await);
    for end in [&mut at_a, &mut at_b, &mut at_c] {
        assert!(end.next().await.starts_with("up") && end.next().await.starts_with("up"));
    }
    let frame = |head: &'static str| Frame::new(Lane::Data, head, "");
    b.try_send(&at_a.me, frame("block")).unwrap();
    assert_eq!(at_a.next().await, "frame b");
    c.try_send(&at_a.me, frame("")).unwrap();
    assert_eq!(at_a.next().await, "frame c");
    a.try_send(&at_c.me, frame("")).unwrap();
    assert_eq!(at_c.next().await, "frame a");
    tokio::time::timeout(WATCHDOG / 2, at_b.receiver.suspects.notified()).await.unwrap();
    // A later incarnation replaces b's session, while its frame is still being reported.
    let again = tolerant_tcp("b").seed(&seed).build().unwrap();
    let starting = tokio::spawn(async move { (End::start(&again).await, again) });
    let replaced = async {
        while a.stats().accepted < 3 {
            tokio::task::yield_now().await;
        }
        // Gives the handshake time. A report in that time would fail the test, but none is needed to pass it.
        tokio::time::sleep(Duration::from_millis(200)).await;
    };
    tokio::time::timeout(WATCHDOG, replaced).await.unwrap();
    at_a.release.send(()).unwrap();
    assert_eq!([at_a.next().await, at_a.next().await], ["released", "down b"]);
    starting.abort();
}
