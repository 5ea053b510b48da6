//! The controller's handle to a cluster of node processes, with typed wrappers for its requests.

use std::collections::BTreeMap;

use super::protocol::*;
use super::worker::Worker;

pub(crate) struct Cluster {
    /// Each node's process and listening address.
    nodes: BTreeMap<&'static str, (Worker, String)>,
}

impl Cluster {
    /// Starts these nodes and waits until they are `Ready` in a common view.
    pub(crate) fn launch(names: &[&'static str]) -> Self {
        let mut cluster = Self { nodes: BTreeMap::new() };
        for name in names {
            cluster.start(name, Worker::spawn("node", name));
        }
        cluster.ready();
        cluster
    }

    /// Starts a node in an idle process, with all running nodes as seeds. Returns the time at which the node
    /// began to start, which excludes spawning the process.
    pub(crate) fn start(&mut self, name: &'static str, mut worker: Worker) -> Nanos {
        let seeds = self.nodes.values().map(|(_, address)| address.clone()).collect();
        match worker.ask(&Request::Start { name: name.into(), seeds }) {
            Response::Started { address, began } => {
                self.nodes.insert(name, (worker, address));
                began
            }
            other => panic!("{other:?}"),
        }
    }

    /// Replaces a removed node with a new process of the same name, and waits until the cluster is ready.
    pub(crate) fn restart(&mut self, name: &'static str) {
        self.start(name, Worker::spawn("node", name));
        self.ready();
    }

    pub(crate) fn names(&self) -> Vec<&'static str> {
        self.nodes.keys().copied().collect()
    }

    pub(crate) fn node(&mut self, name: &str) -> &mut Worker {
        &mut self.nodes.get_mut(name).expect("no running node has this name").0
    }

    /// Stops tracking a node and returns its process, so that the caller can kill it or shut it down.
    pub(crate) fn remove(&mut self, name: &str) -> Worker {
        self.nodes.remove(name).expect("no running node has this name").0
    }

    pub(crate) fn ask(&mut self, name: &str, request: Request) -> Response {
        self.node(name).ask(&request)
    }

    /// Sends the request to all these nodes before it reads any response, so that they run it concurrently.
    pub(crate) fn ask_all(&mut self, names: &[&str], request: &Request) -> Vec<Response> {
        for name in names {
            self.node(name).send(request);
        }
        names.iter().map(|name| self.node(name).recv()).collect()
    }

    /// Waits until every node is `Ready` with the full view. Returns the time of the last confirmation.
    pub(crate) fn ready(&mut self) -> Nanos {
        let names = self.names();
        let ready = self.ask_all(&names, &Request::Ready { nodes: names.len() });
        let at = |response| if let Response::At(at) = response { at } else { panic!("{response:?}") };
        ready.into_iter().map(at).max().expect("the cluster has no nodes")
    }

    pub(crate) fn join(&mut self, names: &[&str], groups: &Groups, members: usize, kind: MemberKind) {
        let request = Request::Join { groups: groups.clone(), members, callers: 64, kind };
        self.ask_all(names, &request);
    }

    /// Waits until each node has counted an equal share of `at_least` deliveries, or its wait times out.
    /// Returns each node's total and the time at which it was read.
    pub(crate) fn counted(&mut self, names: &[&str], at_least: u64) -> Vec<(u64, Nanos)> {
        let each = at_least / names.len() as u64;
        let answers = self.ask_all(names, &Request::Counted { at_least: each });
        let counted = |response| match response {
            Response::Took { count, nanos } => (count, nanos),
            other => panic!("{other:?}"),
        };
        answers.into_iter().map(counted).collect()
    }

    /// Returns the bytes that a node's transport has received and sent.
    pub(crate) fn bytes(&mut self, name: &str) -> (u64, u64) {
        match self.ask(name, Request::Stats) {
            Response::Stats { bytes_in, bytes_out, .. } => (bytes_in, bytes_out),
            other => panic!("{other:?}"),
        }
    }

    /// Returns the CPU time used so far, summed over all nodes.
    pub(crate) fn cpu_time(&mut self) -> Nanos {
        let names = self.names();
        let busy = |response| {
            if let Response::Stats { busy, .. } = response { busy } else { panic!("{response:?}") }
        };
        self.ask_all(&names, &Request::Stats).into_iter().map(busy).sum()
    }

    pub(crate) fn latencies(&mut self, name: &str, all: bool) -> Latencies {
        match self.ask(name, Request::Noted { all }) {
            Response::Noted(noted) => noted,
            other => panic!("{other:?}"),
        }
    }

    pub(crate) fn stop_probe(&mut self, name: &str) -> ProbeStats {
        match self.ask(name, Request::ProbeEnd) {
            Response::Probed(probed) => probed,
            other => panic!("{other:?}"),
        }
    }

    /// Stops a node's paced load. Returns the numbers of attempted and of failed broadcasts.
    pub(crate) fn stop_load(&mut self, name: &str) -> (u64, u64) {
        match self.ask(name, Request::Rest) {
            Response::Sent { sent, failed } => (sent, failed),
            other => panic!("{other:?}"),
        }
    }
}

/// Selects a single group that `router` routes.
pub(crate) fn group_routed_by(prefix: &str, router: &str) -> Groups {
    Groups { prefix: prefix.into(), count: 1, router: Some(router.into()) }
}

pub(crate) fn sleep_millis(millis: u64) {
    std::thread::sleep(std::time::Duration::from_millis(millis));
}
