//! The checks of owners, requests, broadcasts to several groups and removed history messages during an upgrade. The
//! nodes' side is in [`additions`](super::additions) and [`owners`](super::owners).

use std::collections::{BTreeMap, BTreeSet};

use super::additions::{LISTED_GROUPS, SUBJECTS, Subject};
use super::owners::{PARTITIONS, SERVICES};
use super::services::ROOMS;
use super::{Checks, Cluster, NAMES, Node, eventually, missed_and_duplicated, wait_for_count, wait_until};

/// The acknowledged rounds of each process, by label and subject.
#[derive(Clone, Default)]
struct Rounds(BTreeMap<String, [u64; SUBJECTS.len()]>);

impl Rounds {
    /// Returns the payloads of the rounds that have used the partition or the room `turn`.
    fn payloads(&self, subject: Subject, turn: u64) -> Vec<String> {
        let mut payloads = Vec::new();
        for (label, rounds) in &self.0 {
            for round in (turn..rounds[subject as usize]).step_by(subject.turns() as usize) {
                payloads.push(format!("{label}/{round}"));
            }
        }
        payloads
    }
}

#[derive(Default)]
pub(super) struct AdditionChecks {
    /// The latest rounds of each process, also of those that have ended.
    rounds: Rounds,
    /// The rounds at the time when each node's members had joined.
    joined_at: BTreeMap<&'static str, Rounds>,
    /// The rounds at the time when the latest process had acquired partitions.
    settled_at: Rounds,
    /// The position of a message in room 0, which an old process has left for its successor to remove.
    left_behind: String,
    /// The payloads of such messages that have been removed.
    removed: BTreeSet<String>,
}

impl Checks for AdditionChecks {
    fn start(&mut self, cluster: &mut Cluster, names: &[&'static str]) {
        for name in names {
            cluster.node(name).ask("traffic-open");
        }
        set_responders(cluster, &NAMES);
        for name in names {
            cluster.node(name).ask("traffic-begin");
        }
        let now = self.poll(cluster);
        for &name in names {
            self.joined_at.insert(name, now.clone());
            wait_for_partitions(cluster, name);
        }
        self.settled_at = self.poll(cluster);
    }

    fn retire(&mut self, cluster: &mut Cluster, name: &'static str) {
        self.wait_for_turns(cluster, &self.settled_at.clone());
        let node = cluster.node(name);
        self.left_behind = node.ask(&format!("history-publish 0 left-by-{name}"));
        node.ask("traffic-end");
    }

    /// A drained node still answers requests and receives broadcasts.
    fn drained(&mut self, cluster: &mut Cluster, name: &'static str) {
        self.audit_received(cluster, name);
        let others: Vec<&str> = NAMES.into_iter().filter(|other| *other != name).collect();
        set_responders(cluster, &others);
    }

    fn run_rounds(&mut self, cluster: &mut Cluster) {
        let before = self.poll(cluster);
        self.wait_for_turns(cluster, &before);
    }

    fn check(&mut self, cluster: &mut Cluster, name: &'static str) {
        self.wait_for_turns(cluster, &self.settled_at.clone());
        if name == NAMES[0] {
            hand_back(cluster.node(name));
            self.audit_owners(cluster);
        }
        cluster.node(name).ask(&format!("history-remove 0 {}", self.left_behind));
        self.removed.insert(format!("left-by-{name}"));
        self.audit_removals(cluster, name);
        let last = NAMES[2];
        if name != last {
            // That node is still old.
            self.audit_removals(cluster, last);
        }
    }

    fn finish(&mut self, cluster: &mut Cluster) {
        cluster.tell_all("traffic-end");
        for name in NAMES {
            self.audit_received(cluster, name);
        }
        self.audit_owners(cluster);
    }
}

impl AdditionChecks {
    fn poll(&mut self, cluster: &mut Cluster) -> Rounds {
        for node in cluster.nodes.values_mut() {
            let counts: Vec<u64> =
                node.ask("traffic-rounds").split(' ').map(|n| n.parse().unwrap()).collect();
            self.rounds.0.insert(node.process.name().to_owned(), counts.try_into().unwrap());
        }
        self.rounds.clone()
    }

    /// Waits until every running process has used every partition and group in rounds that began after `since`.
    fn wait_for_turns(&mut self, cluster: &mut Cluster, since: &Rounds) {
        for subject in SUBJECTS {
            let index = subject as usize;
            for label in &cluster.labels() {
                let step = format!("{label} ends a round of {subject:?}");
                let goal = since.0[label][index] + subject.turns() + 1;
                wait_for_count(&step, goal, || self.poll(cluster).0[label][index]);
            }
        }
    }

    /// Each member on the node has every broadcast that is due, once, and no request has run twice there.
    fn audit_received(&mut self, cluster: &mut Cluster, name: &str) {
        let subject = Subject::GroupLists as usize;
        let mut due = Vec::new();
        for (label, rounds) in self.poll(cluster).0 {
            // The round that was running at the join may have begun before it.
            let first = self.joined_at[name].0.get(&label).map_or(0, |joined| joined[subject] + 1);
            for member in LISTED_GROUPS.into_iter().chain(["inbox"]) {
                due.extend((first..rounds[subject]).map(|round| format!("{label}/{round}/{member}")));
            }
        }
        // A receipt does not wait for the members' queues, so a delivery can follow it.
        let mut faults = (0, 0);
        eventually(|| {
            faults =
                missed_and_duplicated(&due, cluster.node(name).ask("traffic-received").split_whitespace());
            faults.0 == 0
        });
        assert_eq!(
            faults,
            (0, 0),
            "missed and duplicated requests or broadcasts to several groups on {name}"
        );
        cluster.count(due.len(), faults);
    }

    /// Each partition's log has every acknowledged call once, and states have moved between the releases both ways.
    fn audit_owners(&mut self, cluster: &mut Cluster) {
        let rounds = self.poll(cluster);
        let mut moves = BTreeSet::new();
        for service in SERVICES {
            for partition in 0..PARTITIONS {
                let log = Log::read(cluster.node(NAMES[0]), service, partition);
                let due = rounds.payloads(Subject::Owners, partition);
                let faults = missed_and_duplicated(&due, log.calls.iter().map(String::as_str));
                assert_eq!(
                    faults,
                    (0, 0),
                    "missed and duplicated calls in partition {partition} of {service}"
                );
                for pair in log.owners.windows(2) {
                    moves.insert((pair[0].ends_with("-new"), pair[1].ends_with("-new")));
                }
            }
        }
        assert!(moves.contains(&(false, true)), "no state has moved from an old node to a new one");
        assert!(moves.contains(&(true, false)), "no state has moved from a new node to an old one");
    }

    /// The node reads every message that was kept, once, and none whose removal was acknowledged.
    fn audit_removals(&mut self, cluster: &mut Cluster, name: &str) {
        let rounds = self.poll(cluster);
        for room in 0..ROOMS {
            let kept = rounds.payloads(Subject::Removals, room);
            let mut removed = self.removed.clone();
            removed.extend(kept.iter().map(|payload| format!("{payload}/removed")));
            let find_removed = |payloads: &str| {
                payloads.split_whitespace().find(|payload| removed.contains(*payload)).map(str::to_owned)
            };

            let node = cluster.node(name);
            let stored = node.ask(&format!("history-read {room}"));
            assert_eq!(find_removed(&stored), None, "{name} reads a removed message in room {room}");
            let faults = missed_and_duplicated(&kept, stored.split_whitespace());
            assert_eq!(faults, (0, 0), "missed and duplicated messages that {name} reads in room {room}");

            // A removal waits only for a second until the other nodes have dropped the message from their buffers.
            let last = stored.split_whitespace().rfind(|payload| kept.iter().any(|other| other == payload));
            let replay = format!("history-replay {room} {}", last.unwrap());
            let mut replayed = String::new();
            wait_until(&format!("{name} buffers no removed message in room {room}"), || {
                replayed = node.ask(&replay);
                find_removed(&replayed).is_none()
            });
            let faults = missed_and_duplicated(&kept, replayed.split_whitespace());
            assert_eq!(faults, (0, 0), "missed and duplicated messages that {name} replays in room {room}");
        }
    }
}

/// Tells every node that the processes of these nodes must answer requests.
fn set_responders(cluster: &mut Cluster, names: &[&str]) {
    let labels: Vec<&str> = names.iter().map(|name| cluster.nodes[name].process.name()).collect();
    cluster.tell_all(&format!("responders {}", labels.join(" ")));
}

/// The past of one partition; see [`owners`](super::owners).
#[derive(Default)]
struct Log {
    /// The label of each owner, oldest first.
    owners: Vec<String>,
    calls: Vec<String>,
}

impl Log {
    /// Reads a log, and checks that each later owner was handed the state and got a higher token.
    fn read(node: &mut Node, service: &str, partition: u64) -> Self {
        let mut log = Self::default();
        let mut last_token = None;
        for word in node.ask(&format!("owner-log {service} {partition}")).split_whitespace() {
            let Some(acquire) = word.strip_prefix('@') else {
                log.calls.push(word.into());
                continue;
            };
            let fields: Vec<&str> = acquire.split(':').collect();
            let [inherited, owner, token] = fields[..] else { panic!("malformed acquire {word}") };
            let subject = format!("{owner} in partition {partition} of {service}, after {:?}", log.owners);
            let expected = if log.owners.is_empty() { "first" } else { "handed-over" };
            assert_eq!(inherited, expected, "the state of {subject}");
            let token = Some(token.parse::<u64>().unwrap());
            assert!(token > last_token, "the token of {subject} is {token:?}, not above {last_token:?}");
            last_token = token;
            log.owners.push(owner.into());
        }
        log
    }
}

fn owns_a_partition(node: &mut Node, service: &str) -> bool {
    (0..PARTITIONS).any(|partition| {
        let log = Log::read(node, service, partition);
        log.owners.last().is_some_and(|owner| owner == node.process.name())
    })
}

/// Waits until the node owns a partition of each service that it serves.
fn wait_for_partitions(cluster: &mut Cluster, name: &str) {
    for service in SERVICES {
        if service.contains(name) {
            let condition = format!("{name} owns a partition of {service}");
            wait_until(&condition, || owns_a_partition(cluster.node(name), service));
        }
    }
}

/// Makes the only new node hand its partitions of one service to the old nodes. The upgrade itself never does that.
fn hand_back(node: &mut Node) {
    let service = SERVICES[0];
    node.ask(&format!("owner-resign {service}"));
    wait_until("the old nodes own all partitions", || !owns_a_partition(node, service));
}
