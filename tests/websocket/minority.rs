//! The clients of a node whose history refuses calls for lack of a majority.

use muster_router::Muster;
use muster_router::history::{History, HistoryConfig, Start};
use muster_router::transport::memory::Network;
use muster_router::websocket::Sockets;
use tokio::time::{Instant, sleep};

use crate::listener::Listener;
use crate::peer::*;

fn refusing() -> HistoryConfig {
    HistoryConfig::new("rooms")
}

struct Server {
    sockets: Sockets,
    history: History,
}

impl Server {
    async fn on_each(nodes: &[Muster; 3], config: HistoryConfig) -> [Self; 3] {
        let mut servers = Vec::new();
        for node in nodes {
            let history = node.history(config.clone()).await.unwrap();
            servers.push(Self { sockets: default_sockets(node), history });
        }
        for server in &servers {
            server.history.until_ready(secs(60)).await.unwrap();
        }
        servers.try_into().ok().unwrap()
    }

    /// Connects a client whose handler follows `room`, and fails if it cannot.
    fn follower(&self, room: &'static str, start: Start) -> Listener {
        let history = self.history.clone();
        Listener::start(Peer::served_by(&self.sockets, LARGE_BUFFER, async move |client| {
            client.follow(&history, room, start).await?;
            client.closed().await;
            Ok(())
        }))
    }
}

/// Cuts `c` off, and returns the time at which it has lost the majority.
async fn cut_off(network: &Network, c: &Muster) -> Instant {
    network.cut("a", "c");
    network.cut("b", "c");
    while c.health().majority.ok {
        sleep(millis(10)).await;
    }
    Instant::now()
}

// Catches: followers that wait on a minority for good; a close that reaches other clients, or fails `serving`
#[tokio::test(start_paused = true)]
async fn followers_are_closed_after_ten_seconds_and_resume_on_another_node() {
    let by_count = HistoryConfig::new("rooms").require_majority(false).expected_nodes(Some(3));
    for config in [refusing(), by_count] {
        let (network, nodes) = three_nodes(1).await;
        let [a, _b, c] = Server::on_each(&nodes, config).await;
        let [_, _, lenient] =
            Server::on_each(&nodes, HistoryConfig::new("other").require_majority(false)).await;
        let lenient = Server { sockets: c.sockets.clone(), ..lenient };
        let follower = c.follower("lobby", Start::Now);
        let on_majority = a.follower("lobby", Start::Now);
        let of_other_history = lenient.follower("lobby", Start::Now);
        let (peer, _client) = Peer::joined(&c.sockets, LARGE_BUFFER, &["lobby"]).await;
        let member = Listener::start(peer);
        sleep(secs(1)).await;
        a.history.publish("lobby", "before").await.unwrap();
        sleep(secs(1)).await;

        let lost_at = cut_off(&network, &nodes[2]).await;
        sleep(secs(7)).await;
        let trying = c.follower("hall", Start::Now);
        a.history.publish("lobby", "during").await.unwrap();
        sleep(secs(30)).await;
        for client in [&follower, &trying] {
            let closed = client.closed().expect("still waits");
            assert_eq!((closed.code, &*closed.reason), (1013, "the server lacks the majority for a history"));
            assert!((millis(9900)..secs(11)).contains(&(closed.at - lost_at)), "{:?}", closed.at - lost_at);
        }
        assert_eq!(closed_count(&nodes[2], "cut_off"), 2);
        assert!(nodes[2].health().serving.ok);

        // A load balancer may send the client to the same node again.
        let position = follower.messages()[0]["position"].as_str().unwrap().parse().unwrap();
        let again = c.follower("lobby", Start::After(position));
        let elsewhere = a.follower("lobby", Start::After(position));
        sleep(millis(100)).await;
        assert_eq!(again.closed().unwrap().code, 1013);
        assert_eq!(elsewhere.texts(), ["during"]);
        for bystander in [&on_majority, &of_other_history, &member] {
            assert_eq!(bystander.closed(), None);
        }

        network.heal_all();
        sleep(secs(10)).await;
        let healed = c.follower("lobby", Start::After(position));
        sleep(secs(15)).await;
        assert_eq!((healed.texts(), healed.closed()), (vec!["during".to_owned()], None));
    }
}

// Catches: a wait that begins only with the node's first follower
#[tokio::test(start_paused = true)]
async fn the_first_client_of_a_long_refusal_is_closed_at_once() {
    let (network, nodes) = three_nodes(2).await;
    let [_a, _b, c] = Server::on_each(&nodes, refusing()).await;
    cut_off(&network, &nodes[2]).await;
    sleep(secs(11)).await;
    let client = c.follower("lobby", Start::Now);
    sleep(millis(100)).await;
    assert_eq!(client.closed().expect("still waits").code, 1013);
}

// Catches: short refusals that add up
#[tokio::test(start_paused = true)]
async fn shorter_refusals_close_no_follower() {
    let (network, nodes) = three_nodes(3).await;
    let [a, _b, c] = Server::on_each(&nodes, refusing()).await;
    let follower = c.follower("lobby", Start::Now);
    sleep(secs(1)).await;
    for text in ["one", "two"] {
        cut_off(&network, &nodes[2]).await;
        sleep(secs(7)).await;
        network.heal_all();
        a.history.publish("lobby", text).await.unwrap();
        sleep(secs(15)).await;
    }
    assert_eq!((follower.texts(), follower.closed()), (vec!["one".to_owned(), "two".to_owned()], None));
}
