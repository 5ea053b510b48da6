//! A cluster whose only seed knows no other address, over in-process byte streams.

use std::io::ErrorKind;

use futures_util::stream;
use muster_router::transport::tcp::{Socket, TcpTransport};
use tokio::io::{DuplexStream, duplex};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

use super::*;

#[derive(Default)]
struct Seeded {
    listeners: Arc<Mutex<BTreeMap<String, UnboundedSender<DuplexStream>>>>,
    record: Arc<Mutex<Record>>,
}

impl Seeded {
    async fn start(&self, name: &str) -> (Muster, Serving) {
        let ((listener, mut accepted), listeners) = (unbounded_channel(), self.listeners.clone());
        listeners.lock().insert(name.into(), listener);
        let incoming = stream::poll_fn(move |context| {
            accepted.poll_recv(context).map(|it| it.map(|stream| Ok(Socket::new(stream))))
        });
        let dial = move |address: String| {
            let (near, far) = duplex(1 << 16);
            let sent = listeners.lock().get(&address).and_then(|it| it.send(far).ok());
            std::future::ready(sent.map(|()| Socket::new(near)).ok_or(ErrorKind::ConnectionRefused.into()))
        };
        let node = TcpTransport::builder(name).advertise(name).seed("a").insecure();
        let transport = node.build_with(incoming, dial).unwrap();
        let muster = Muster::builder("seeded").transport(transport).start().await.unwrap();
        let serving = muster.serve_partitions(config(), Log(name.into(), self.record.clone())).unwrap();
        (muster, serving)
    }
}

// Catches: a seed that takes its restart for a cold start, and acquires every partition before it is dialled again
#[tokio::test(start_paused = true)]
async fn a_restarted_seed_takes_its_partitions_from_their_owners() {
    let world = Seeded::default();
    let mut seed = world.start("a").await;
    for partition in 0..PARTITIONS {
        assert_eq!(call(&seed.0, partition, "x").await.unwrap(), 1, "a seed that stays alone serves");
    }
    let _others = (world.start("b").await, world.start("c").await);
    for (downtime, length) in [(0, 2), (3, 3), (40, 4)] {
        sleep(2 * SECOND).await;
        assert!(seed.0.graceful_shutdown(LIMIT).await.unwrap().discarded_caches.is_empty());
        sleep(downtime * SECOND).await;
        seed = world.start("a").await;
        for partition in 0..PARTITIONS {
            assert_eq!(call(&seed.0, partition, "x").await.unwrap(), length, "after {downtime} s");
        }
    }
    assert_eq!(world.record.lock().overlaps, 0);
}

// Catches: a seed that serves an empty cache until it is dialled again.
#[tokio::test(start_paused = true)]
async fn a_restarted_seed_grants_no_lock_that_is_held() {
    let grants = async |node: &Muster| {
        let locks =
            node.cache(CacheConfig::new("shop")).await.unwrap().keyvalue::<u32, u32>("locks").unwrap();
        let mut granted = 0;
        for key in 0..100 {
            granted += u32::from(locks.put_if_absent(&key, &1).await.unwrap());
        }
        granted
    };
    let world = Seeded::default();
    let mut seed = world.start("a").await;
    assert_eq!(grants(&seed.0).await, 100, "a seed that stays alone serves");
    let others = [world.start("b").await, world.start("c").await];
    for (node, _) in &others {
        assert_eq!(grants(node).await, 0);
    }
    for downtime in [0, 3, 40, 43] {
        sleep(2 * SECOND).await;
        seed.0.graceful_shutdown(LIMIT).await.unwrap();
        sleep(downtime * SECOND).await;
        seed = world.start("a").await;
        assert_eq!(grants(&seed.0).await, 0, "after {downtime} s");
    }
}
