//! Explores the thread interleavings of the driver's locks with loom. Run `.ci/soak loom`.

use std::sync::{Arc, OnceLock, Weak};

use futures_util::FutureExt;
use loom::sync::Mutex;
use loom::thread;

use crate::transport::driver::*;
use crate::transport::link::{Output, OutputLimit, Packet, SessionOutput};
use crate::transport::{Lane, Receiver, Terms};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Seen {
    ReportBegan,
    ReportEnded,
    Down,
    Chunk,
    Acknowledgement,
}

/// The scope and the socket of a driver with one connection.
#[derive(Default)]
struct Host {
    link: OnceLock<(LinkDriver, Arc<RawHandle>)>,
    seen: Mutex<Vec<Seen>>,
}

impl Receiver for Host {
    fn peer_up(&self, _: Peer) {}
    fn peer_suspect(&self, _: &Peer) {}
    fn peer_resumed(&self, _: &Peer) {}
    fn discovery_settled(&self) {}

    fn peer_down(&self, _: &Peer) {
        self.see(Seen::Down);
    }

    fn frame(&self, _: &Peer, _: Frame) {
        self.see(Seen::ReportBegan);
        self.see(Seen::ReportEnded);
    }
}

impl DirectWriter for Host {
    fn try_defer(&self) -> bool {
        false
    }

    fn try_write(&self) -> bool {
        let ((driver, handle), mut output) = (self.link.get().unwrap(), SessionOutput::default());
        let limit = OutputLimit { chunks: 8, bytes: 1024 };
        driver.shared_output(handle, |links| links.take_session_output(handle.raw, limit, &mut output));
        output.ack.iter().for_each(|_| self.see(Seen::Acknowledgement));
        output.chunks.iter().for_each(|_| self.see(Seen::Chunk));
        true
    }
}

fn peer(name: &str) -> Peer {
    Peer::new(NodeId::new(name).unwrap(), Incarnation::MIN)
}

fn frame() -> Frame {
    Frame::new(Lane::Data, "head", "body")
}

fn packets(links: &mut Links, raw: RawId) -> Vec<Packet> {
    let next = || match links.poll_output(raw, true) {
        Output::Packet(packet) => Some(packet),
        Output::Close | Output::Idle => None,
    };
    std::iter::from_fn(next).collect()
}

impl Host {
    /// Returns the host of `a`, which has a session with `b`, and the packet of a frame from `b`.
    fn connected() -> (Arc<Self>, Vec<Packet>) {
        let (host, terms) = (Arc::new(Self::default()), Terms { scope: "s".into(), vnodes: 8, protocol: 1 });
        let weak: Weak<Self> = Arc::downgrade(&host);
        let (driver, _) =
            LinkDriver::new(peer("a"), Inbound::new(weak.clone(), terms.clone()), <_>::default());
        let (handle, mut remote) =
            (driver.open(None, true, 1).unwrap(), Links::new(peer("b"), terms, <_>::default()));
        let (driver, handle) = host.link.get_or_init(|| (driver, handle));
        driver.links(Links::delay_acks);
        remote.handle_opened(handle.raw, Time::ZERO);
        for _ in 0..4 {
            for packet in driver.links(|links| packets(links, handle.raw)) {
                remote.handle_packet(handle.raw, packet, Time::ZERO);
            }
            while remote.poll_effect().is_some() {}
            host.read(packets(&mut remote, handle.raw));
        }
        handle.direct.get_or_init(|| weak);
        host.try_write();
        host.seen.lock().unwrap().clear();
        remote.try_send(&peer("a"), frame(), Time::ZERO).unwrap();
        let sent = packets(&mut remote, handle.raw);
        (host, sent)
    }

    fn see(&self, seen: Seen) {
        self.seen.lock().unwrap().push(seen);
    }

    fn read(&self, mut packets: Vec<Packet>) {
        let (driver, handle) = self.link.get().unwrap();
        driver.receive(handle, &mut packets, &mut Vec::new()).now_or_never();
    }

    fn send(&self, _: Vec<Packet>) {
        self.link.get().unwrap().0.try_send(&peer("b"), frame()).unwrap();
    }
}

/// Runs `first`, which gets a packet of the peer, beside `second`. Returns the distinct outcomes.
fn explore(first: fn(&Host, Vec<Packet>), second: fn(&Host)) -> Vec<Vec<Seen>> {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    let (_clock, outcomes) = (runtime.enter(), Arc::new(crate::runtime::sync::Mutex::new(Vec::new())));
    let (mut builder, shared) = (loom::model::Builder::new(), outcomes.clone());
    builder.max_branches = 100_000;
    builder.check(move || {
        let outcomes = shared.clone();
        // The handshake needs more than the default stack.
        let spawn =
            |work: Box<dyn FnOnce() + Send>| thread::Builder::new().stack_size(1 << 18).spawn(work).unwrap();
        let run = spawn(Box::new(move || {
            let (host, packet) = Host::connected();
            let other = host.clone();
            let other = spawn(Box::new(move || second(&other)));
            first(&host, packet);
            other.join().unwrap();
            let seen = host.seen.lock().unwrap().clone();
            let mut outcomes = outcomes.lock();
            if !outcomes.contains(&seen) {
                outcomes.push(seen);
            }
        }));
        run.join().unwrap();
    });
    outcomes.lock().clone()
}

// Catches: a writer that is marked asleep only after it has taken the output.
#[test]
fn the_frames_of_two_senders_are_both_written() {
    assert_eq!(explore(Host::send, |host| host.send(Vec::new())), [[Seen::Chunk; 2]]);
}

// Catches: an acknowledgement that overtakes its report, or that is forgotten because it had to wait for it.
#[test]
fn an_acknowledgement_follows_its_report() {
    let outcomes = explore(Host::read, |host| host.link.get().unwrap().1.write());
    let report = [Seen::ReportBegan, Seen::ReportEnded];
    let acknowledged = [Seen::ReportBegan, Seen::ReportEnded, Seen::Acknowledgement];
    assert!(outcomes.iter().all(|seen| *seen == report || *seen == acknowledged), "{outcomes:?}");
    assert_eq!(outcomes.len(), 2, "{outcomes:?}");
}

// Catches: an effect that runs beside a reader, or that neither its thread nor that reader carries out.
#[test]
fn the_end_of_a_session_is_reported_after_its_frames() {
    let outcomes = explore(Host::read, |host| {
        let driver = &host.link.get().unwrap().0;
        driver.feed(|links, now| links.disconnect(&peer("b"), now));
        driver.run_effects(driver.state.write());
    });
    for seen in &outcomes {
        let reports: Vec<Seen> = seen.iter().copied().filter(|it| *it != Seen::Acknowledgement).collect();
        assert!(
            matches!(reports[..], [Seen::Down] | [Seen::ReportBegan, Seen::ReportEnded, Seen::Down]),
            "{seen:?}"
        );
    }
    assert!(outcomes.len() > 1);
}
