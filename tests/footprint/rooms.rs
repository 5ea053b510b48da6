//! The memory of the rooms that many WebSocket clients join, follow, watch or track.

use std::time::Duration;

use allocation_counter::measure;
use muster_router::Muster;
use muster_router::history::{History, Start};
use muster_router::transport::memory::Network;
use muster_router::websocket::{ClientError, ClientHandle, SocketOptions, Sockets};
use tokio::time::sleep;

/// The least budget, which the options below choose.
const BUDGET: usize = 64 << 20;
const ROOMS: usize = 1000;
const MAX_CLIENTS: usize = 64;

#[derive(Clone, Copy, Debug)]
enum Call {
    Join,
    Follow,
    Watch,
    Track,
}

impl Call {
    async fn enter(self, client: &ClientHandle, history: &History, room: String) -> Result<(), ClientError> {
        match self {
            Self::Join => client.join(room).await,
            Self::Follow => client.follow(history, room, Start::Now).await,
            Self::Watch => client.watch(room).await,
            Self::Track => {
                client.track(&room, "ada", "").await?;
                client.track(&room, "ada", [0; 8 << 10]).await
            }
        }
    }
}

/// Connects a client that reads everything.
async fn connect(sockets: &Sockets) -> ClientHandle {
    let (mut near, far) = tokio::io::duplex(1 << 10);
    let (sender, receiver) = tokio::sync::oneshot::channel();
    tokio::spawn(async move { tokio::io::copy(&mut near, &mut tokio::io::sink()).await });
    tokio::spawn(sockets.serve(far, async move |client| {
        sender.send(client.handle()).unwrap();
        client.closed().await;
        Ok(())
    }));
    receiver.await.unwrap()
}

// Catches: rooms that are limited only for each client; an estimate that is far from the real memory.
#[test]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
fn clients_with_many_rooms_share_a_budget_and_leave_others_their_first() {
    for call in [Call::Join, Call::Follow, Call::Watch, Call::Track] {
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        let node =
            runtime.block_on(Muster::builder("s").transport(Network::new().node("a")).start()).unwrap();
        let history = runtime.block_on(node.history("h")).unwrap();
        let sockets =
            Sockets::new(&node, SocketOptions::default().max_node_queued_bytes(2 * BUDGET)).unwrap();
        let mut greedy = Vec::new();
        let mut count = 0;
        let heap = measure(|| {
            runtime.block_on(async {
                while count < MAX_CLIENTS * ROOMS {
                    if count % ROOMS == 0 {
                        greedy.push(connect(&sockets).await);
                    }
                    match call.enter(&greedy[count / ROOMS], &history, format!("{count:01000}")).await {
                        Ok(()) => count += 1,
                        Err(ClientError::NodeFull) => break,
                        Err(error) => panic!("{error}"),
                    }
                }
                sleep(Duration::from_secs(1)).await;
            });
        });
        // The history counts the names of its groups, but shares them with their local followers.
        let shared_names = if let Call::Follow = call { 1000 * count } else { 0 };
        let bytes = heap.bytes_current as usize + shared_names - history.stats().memory_bytes as usize;
        println!("{call:?}: {count} rooms take {} MiB, {} B each", bytes >> 20, bytes / count);
        assert!((BUDGET / 2..=BUDGET).contains(&bytes), "{call:?}");

        runtime.block_on(async {
            let client = connect(&sockets).await;
            let enter = async |number: usize| call.enter(&client, &history, format!("{number:x<1000}")).await;
            for number in 0..16 {
                enter(number).await.unwrap();
            }
            assert!(matches!(enter(16).await, Err(ClientError::NodeFull)), "{call:?}");
            greedy[0].close(1000, "").unwrap();
            sleep(Duration::from_secs(1)).await;
            enter(16).await.unwrap();
        });
    }
}
