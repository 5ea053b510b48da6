//! Removals that look complete although a node has not carried them out.

use muster_router::history::{HistoryConfig, Start};
use muster_router::transport::memory::Network;
use muster_router::{GapCause, Inbox, Muster, Received};
use tokio::time::{advance, sleep};

use crate::listener::Listener;
use crate::peer::*;
use crate::support::{WATCHDOG, group_routed_by, node_id, start};

fn network() -> Network {
    let network = Network::with_seed(1);
    let names = ["a", "b", "c", "d", "e"];
    for from in names {
        for to in names {
            network.delay(from, to, millis(1)..millis(5));
        }
    }
    network
}

fn cut_off_c(network: &Network) {
    for other in ["a", "b", "d", "e"] {
        network.cut("c", other);
    }
}

/// A user with a socket and an inbox in `room`.
struct User {
    socket: Listener,
    inbox: Inbox,
}

impl User {
    async fn on(node: &Muster, name: &str) -> Self {
        let (peer, _client) = Peer::joined(&default_sockets(node), LARGE_BUFFER, &[name, "room"]).await;
        let inbox = node.inbox();
        inbox.join_all([name, "room"]).await.unwrap();
        Self { socket: Listener::start(peer), inbox }
    }

    /// Empties the inbox, and returns its messages and its gaps with the cause `PresumedDead`.
    fn unread(&mut self) -> Vec<String> {
        let describe = |received| match received {
            Received::Message(message) => Some(String::from_utf8_lossy(message.payload()).into()),
            Received::Gap(gap) => (gap.cause() == GapCause::PresumedDead).then(|| "PresumedDead".into()),
        };
        std::iter::from_fn(|| self.inbox.try_recv()).filter_map(describe).collect()
    }

    #[track_caller]
    fn assert_authorized_again(mut self) {
        assert_eq!(self.socket.texts(), [""; 0]);
        let closed = self.socket.closed().expect("still connected");
        assert_eq!((closed.code, &*closed.reason), (1012, "the server was cut off from its cluster"));
        assert_eq!(self.unread()[0], "PresumedDead");
    }

    #[track_caller]
    fn assert_undisturbed(mut self) {
        assert_eq!(self.socket.closed(), None);
        assert_eq!(self.socket.texts().last().unwrap(), "secret");
        let unread = self.unread();
        assert!(!unread.is_empty() && unread.iter().all(|item| item == "secret"), "{unread:?}");
    }
}

async fn ban_in_vain(node: &Muster) {
    let removal = node.remove_members("banned", "room").await.unwrap();
    assert_eq!((removal.count, removal.missing), (0, vec![]));
}

/// Ends all faults while `sender` broadcasts to the room, so that a message is among the first frames of each session.
async fn heal(network: &Network, sender: &Muster) {
    network.heal_all();
    network.thaw("c");
    for pause in [1; 200].into_iter().chain([500; 20]) {
        sender.try_broadcast("room", "secret").unwrap();
        sleep(millis(pause)).await;
    }
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    Split,
    Freeze,
    /// The majority presumes a node dead at once if its address refuses connections.
    Refusal,
    /// The clock jumps, as it does for a process that was stopped.
    Pause,
}

async fn ban_during(fault: Fault, (network, [a, b, c]): (Network, [Muster; 3])) {
    println!("{fault:?}");
    let banned = User::on(&c, "banned").await;
    let bystanders = [User::on(&a, "ada").await, User::on(&b, "bob").await];
    let _traffic = c.subscribe("traffic").await.unwrap();
    match fault {
        Fault::Split => cut_off_c(&network),
        Fault::Freeze | Fault::Pause => network.freeze("c"),
        Fault::Refusal => network.refuse_between(&["a", "b"], &["c"]),
    }
    // These links have no pings, so only traffic shows that a node is frozen.
    for node in [&a, &b] {
        node.try_broadcast("traffic", "").unwrap();
    }
    sleep(secs(5)).await;
    match fault {
        Fault::Split | Fault::Freeze => sleep(secs(25)).await,
        Fault::Pause => advance(secs(25)).await,
        Fault::Refusal => {}
    }
    sleep(millis(500)).await;
    ban_in_vain(&a).await;
    heal(&network, &a).await;
    banned.assert_authorized_again();
    for bystander in bystanders {
        bystander.assert_undisturbed();
    }
    assert_eq!(closed_count(&c, "cut_off"), 1);

    let returned = User::on(&c, "eve").await;
    // The next session must not repeat the news.
    cut_off_c(&network);
    sleep(secs(5)).await;
    heal(&network, &a).await;
    returned.assert_undisturbed();
}

// Catches: a banned user who receives the room again when the node returns
#[tokio::test(start_paused = true)]
async fn a_node_that_was_presumed_dead_closes_its_clients_before_it_delivers_more() {
    for fault in [Fault::Split, Fault::Freeze, Fault::Refusal, Fault::Pause] {
        ban_during(fault, three_nodes(1).await).await;
    }
}

// Catches: a returning minority that takes the nodes which it has yet to reach for dead
#[tokio::test(start_paused = true)]
async fn a_heal_of_one_link_at_a_time_closes_only_the_clients_of_the_minority() {
    let network = network();
    let [a, b, c, d, e] = crate::support::cluster(&network, ["a", "b", "c", "d", "e"]).await;
    let banned = [User::on(&d, "banned").await, User::on(&e, "banned").await];
    let bystanders = [User::on(&a, "ada").await, User::on(&b, "bob").await, User::on(&c, "eve").await];
    let links = [("d", "a"), ("e", "a"), ("d", "b"), ("e", "b"), ("d", "c"), ("e", "c")];
    for (from, to) in links {
        network.cut(from, to);
    }
    sleep(secs(40)).await;
    ban_in_vain(&a).await;
    for (from, to) in links {
        network.heal(from, to);
        sleep(secs(2)).await;
        d.close_members("nobody").await.unwrap();
    }
    heal(&network, &a).await;
    for user in banned {
        user.assert_authorized_again();
    }
    for user in bystanders {
        user.assert_undisturbed();
    }
}

// Catches: a close that only follows the queue of broadcasts, which a history's messages bypass
#[tokio::test(start_paused = true)]
async fn a_closed_user_gets_no_message_of_a_history_after_the_heal() {
    let (network, [a, b, c]) = three_nodes(2).await;
    let mut histories = Vec::new();
    for node in [&a, &b, &c] {
        let config = HistoryConfig::new("rooms").require_majority(false);
        histories.push(node.history(config).await.unwrap());
    }
    let (peer, client) = Peer::joined(&default_sockets(&c), LARGE_BUFFER, &["banned"]).await;
    client.follow(&histories[2], "room", Start::Now).await.unwrap();
    let socket = Listener::start(peer);
    histories[0].until_ready(WATCHDOG).await.unwrap();
    cut_off_c(&network);
    sleep(secs(30)).await;
    assert_eq!(a.close_members("banned").await.unwrap().missing, []);
    histories[0].publish("room", "secret").await.unwrap();
    heal(&network, &a).await;
    assert_eq!((socket.texts(), socket.closed().map(|closed| closed.code)), (vec![], Some(1008)));
}

// Catches: a removal on a new node, which cannot name a node that it has never met; a new node that closes its clients
// for a removal from before its start, or for one that has named missing nodes
#[tokio::test(start_paused = true)]
async fn a_node_that_has_joined_during_a_short_split_reports_its_removals() {
    for has_ban in [true, false] {
        let network = network();
        let [a, _b, c] = crate::support::cluster(&network, ["a", "b", "c"]).await;
        let user = User::on(&c, "banned").await;
        let bystander = User::on(&a, "ada").await;
        c.close_members("nobody").await.unwrap();
        cut_off_c(&network);
        sleep(secs(4)).await;
        let d = start(&network, "d").await;
        d.until_ready(WATCHDOG).await.unwrap();
        let newcomer = User::on(&d, "bob").await;
        c.close_members("nobody").await.unwrap();
        if has_ban {
            ban_in_vain(&d).await;
        }
        heal(&network, &d).await;
        if has_ban {
            user.assert_authorized_again();
        } else {
            user.assert_undisturbed();
        }
        bystander.assert_undisturbed();
        newcomer.assert_undisturbed();
    }
}

// Catches: news that is lost with the nodes that had it
#[tokio::test(start_paused = true)]
async fn a_node_infers_its_presumed_death_if_all_its_peers_have_been_replaced() {
    let network = network();
    let [a, b, c] = crate::support::cluster(&network, ["a", "b", "c"]).await;
    let banned = User::on(&c, "banned").await;
    cut_off_c(&network);
    sleep(secs(30)).await;
    ban_in_vain(&a).await;
    let mut successors = Vec::new();
    for (old, name) in [(a, "d"), (b, "e")] {
        let new = start(&network, name).await;
        new.until_ready(WATCHDOG).await.unwrap();
        old.graceful_shutdown(WATCHDOG).await.unwrap();
        successors.push(new);
    }
    heal(&network, &successors[0]).await;
    banned.assert_authorized_again();
}

// Catches: a waking node that trusts its own routing table, which lacks the members that have joined meanwhile
#[tokio::test(start_paused = true)]
async fn a_removal_on_a_node_that_has_not_noticed_its_absence_names_its_peers() {
    let (network, [a, _b, c]) = three_nodes(3).await;
    let name = group_routed_by(&c, "c", "banned");
    network.freeze("c");
    let _banned = User::on(&a, &name).await;
    let wake = async {
        sleep(millis(10)).await;
        network.thaw("c");
    };
    let (removal, ()) = tokio::join!(c.remove_members(&name, "room"), wake);
    assert!(removal.unwrap().missing.contains(&node_id("a")));
}

#[tokio::test(start_paused = true)]
async fn a_node_that_removals_still_name_closes_no_client() {
    for is_link_only in [false, true] {
        let (network, nodes) = three_nodes(4).await;
        let mut users = Vec::new();
        for node in &nodes {
            users.push(User::on(node, "user").await);
        }
        if is_link_only {
            network.cut("a", "c");
            sleep(secs(60)).await;
        } else {
            cut_off_c(&network);
            sleep(secs(20)).await;
        }
        assert_eq!(nodes[0].close_members("nobody").await.unwrap().missing, [node_id("c")]);
        heal(&network, &nodes[0]).await;
        for user in users {
            user.assert_undisturbed();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_restart_after_a_crash_closes_no_client() {
    let (network, [a, b, c]) = three_nodes(5).await;
    let bystanders = [User::on(&a, "ada").await, User::on(&b, "bob").await];
    network.crash("c");
    c.shutdown().await;
    sleep(secs(30)).await;
    ban_in_vain(&a).await;
    let c = start(&network, "c").await;
    c.until_ready(WATCHDOG).await.unwrap();
    let newcomer = User::on(&c, "eve").await;
    heal(&network, &a).await;
    for user in bystanders.into_iter().chain([newcomer]) {
        user.assert_undisturbed();
    }
}
