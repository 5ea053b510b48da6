//! Upgrades a history of 0.2.0 that has just begun to evict, with `max_memory` raised by half as the changelog says.
//! [`full_history`](super::full_history) is the node's part.

use std::time::Duration;

use muster_router::testing::history::record_count;

use super::full_history::{BURST, FullHistory};
use super::{AS_NODE, Cluster, NAMES, current, node, released, wait_until};
use crate::run_permit::RunPermit;

const OLD_MAX_MEMORY: u64 = 8 << 20;

/// Runs as the current node when a test below starts this binary again.
#[test]
#[ignore = "the entry point of a child process"]
fn current_node() {
    if std::env::var_os(AS_NODE).is_none() {
        return;
    }
    let mut full = FullHistory::default();
    node::run(async |node, command| match command {
        ["records"] => record_count(&full.history()).to_string(),
        ["exit-in-import"] => {
            tokio::spawn(exit_in_import(full.history()));
            "done".into()
        }
        _ => full.obey(node, &command[1..]).await,
    });
}

/// Ends the process once a fifth of its records are imported.
async fn exit_in_import(history: muster_router::history::History) {
    let mut most = 0;
    while 5 * record_count(&history) >= 4 * most {
        most = most.max(record_count(&history));
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    std::process::exit(0);
}

#[derive(Clone, Copy, PartialEq)]
enum Release {
    Old,
    New,
}

struct Upgrade {
    cluster: Cluster,
    /// The positions before the first messages of the followed groups.
    starts: String,
    contents: String,
    keys: String,
    /// The number of messages of the traffic.
    sent: usize,
}

impl Upgrade {
    /// Starts three old nodes, and fills them with messages of `len` bytes.
    fn fill(len: usize) -> Self {
        let [starts, contents, keys] = Default::default();
        let mut upgrade = Self { cluster: Cluster::default(), starts, contents, keys, sent: 0 };
        for name in NAMES {
            upgrade.start(name, Release::Old);
        }
        upgrade.until_ready();
        upgrade.starts =
            ["busy", "empty"].map(|group| upgrade.ask("a", &format!("end-of {group}"))).join(" ");
        for round in 0.. {
            if NAMES.iter().any(|name| upgrade.ask(name, "evictions") != "0") {
                break;
            }
            upgrade.ask(NAMES[round % 3], &format!("fill {round} {len}"));
        }
        upgrade.ask("b", "edit");
        upgrade.keys = upgrade.ask("c", "keys").replace('*', "");
        // An eviction that a backup has asked for may still be on its way.
        wait_until("the evictions have ended", || {
            let contents = upgrade.ask("a", "contents");
            std::mem::replace(&mut upgrade.contents, contents) == upgrade.contents
        });
        for name in NAMES {
            upgrade.follow(name);
        }
        upgrade
    }

    fn ask(&mut self, name: &str, command: &str) -> String {
        self.cluster.node(name).ask(&format!("full {command}"))
    }

    fn start(&mut self, name: &'static str, release: Release) {
        let (mut command, age, max_memory) = match release {
            Release::Old => (released(), "old", OLD_MAX_MEMORY),
            Release::New => {
                (current("upgrade::full_history_checks::current_node"), "new", OLD_MAX_MEMORY / 2 * 3)
            }
        };
        self.cluster.start(name, &mut command, age);
        self.ask(name, &format!("open {max_memory}"));
    }

    fn until_ready(&mut self) {
        self.cluster.tell_all("ready");
        self.cluster.tell_all("full ready");
    }

    fn follow(&mut self, name: &str) {
        self.ask(name, &format!("follow {}", self.starts));
    }

    /// Runs `step` while the node `name` publishes.
    fn under_traffic(&mut self, name: &str, step: impl FnOnce(&mut Self)) {
        self.ask(name, &format!("traffic {}", self.sent));
        step(self);
        self.ask(name, "rest");
        self.sent += BURST;
    }

    fn stop(&mut self, name: &str) {
        self.cluster.node(name).ask("drain");
        self.cluster.node(name).ask("shutdown");
        self.cluster.nodes.remove(name);
    }

    fn check_follower(&mut self, name: &str) {
        let expected = Vec::from_iter((0..self.sent).map(|number| number.to_string())).join(" ");
        assert_eq!(self.ask(name, &format!("received 0 {}", self.sent)), expected, "on {name}");
    }

    fn check_contents(&mut self, name: &str, step: &str) {
        assert_eq!(self.ask(name, "contents"), self.contents, "after {step}");
        assert_eq!(self.ask(name, "keys"), self.keys, "after {step}");
    }

    fn replace(&mut self, name: &'static str, release: Release) {
        let other = if name == "a" { "c" } else { "a" };
        self.check_follower(name);
        self.under_traffic(other, |upgrade| upgrade.stop(name));
        self.under_traffic(other, |upgrade| {
            upgrade.start(name, release);
            upgrade.until_ready();
        });
        self.follow(name);
        self.check_contents(name, &format!("the replacement of {name}"));
    }

    fn finish(mut self) {
        for name in NAMES {
            wait_until("the import has ended", || self.cluster.node(name).ask("records") == "0");
        }
        self.under_traffic("b", |_| {});
        self.ask("b", "publish empty");
        for name in NAMES {
            self.check_contents(name, "the import");
            self.check_follower(name);
            assert_eq!(self.ask(name, "received 1 1"), "first", "on {name}");
        }
        let count = |word: &str| word.split_once(':').unwrap().0.parse::<u64>().unwrap();
        println!("kept all {} messages", self.contents.split(' ').map(count).sum::<u64>());
    }
}

/// Both sizes of messages. The import saves most memory on the first, and next to none on the second.
const LENGTHS: [usize; 2] = [100, 16 << 10];

// Catches: a message, header, removal, position or key that the upgrade loses or evicts; a follower's reset; records that
// the old release cannot read after a rollback.
#[test]
#[ignore = "needs a node of a release; run by `.ci/run upgrade`"]
fn a_full_history_is_upgraded_after_a_rollback() {
    let _permit = RunPermit::exclusive();
    for len in LENGTHS {
        let mut upgrade = Upgrade::fill(len);
        upgrade.replace("a", Release::New);
        upgrade.replace("b", Release::New);
        upgrade.replace("a", Release::Old);
        upgrade.replace("a", Release::New);
        upgrade.replace("c", Release::New);
        upgrade.finish();
    }
}

// Catches: an import that the surviving node does not finish, or repeats.
#[test]
#[ignore = "needs a node of a release; run by `.ci/run upgrade`"]
fn a_crash_during_the_import_of_a_full_history_loses_nothing() {
    let _permit = RunPermit::exclusive();
    for len in LENGTHS {
        let mut upgrade = Upgrade::fill(len);
        upgrade.replace("a", Release::New);
        upgrade.replace("b", Release::New);
        upgrade.under_traffic("a", |upgrade| {
            upgrade.cluster.node("c").ask("drain");
            upgrade.cluster.node("b").ask("exit-in-import");
            upgrade.cluster.node("c").ask("shutdown");
            upgrade.cluster.nodes.remove("c");
            assert!(upgrade.cluster.nodes.remove("b").unwrap().process.wait().unwrap().success());
            println!("{} records remain at the crash", upgrade.cluster.node("a").ask("records"));
            upgrade.start("b", Release::New);
            upgrade.start("c", Release::New);
            upgrade.until_ready();
        });
        upgrade.follow("b");
        upgrade.follow("c");
        upgrade.finish();
    }
}
