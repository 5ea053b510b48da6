//! Checks of the whole cluster against the oracle: precision (P4), convergence (P5), liveness (P6) and
//! bounded state (P7). None of them changes the cluster.

use super::*;
use crate::node::relay::DISTANCE_FACTOR;

impl Cluster {
    /// Checks that the routing tables are exact: each held group has a row at its router, unless the holder
    /// is the router, and there is no other row. Also checks each node's invariants and members.
    ///
    /// # Errors
    /// Returns the first difference: P5 for a row, `"members"` or `"invariant"` otherwise.
    pub fn check_tables(&self) -> Checked {
        let mut truth = Vec::new();
        let mut seen = Vec::new();
        for place in self.running() {
            let Some(node) = self.node(place) else { continue };
            node.check_invariants().map_err(|broken| Violation::new("invariant", broken))?;
            let me = node.me().clone();
            let published = node.published();
            for (group, state, members) in node.claims() {
                let index = self.group_index.get(&group).copied().unwrap_or(usize::MAX);
                let ours = self.oracle.members(index).iter().filter(|m| m.at == self.life(place)).count();
                if ours != members {
                    let what = format!("{me} has {members} members of {group}, expected {ours}");
                    return Err(Violation::new("members", what));
                }
                let router = published.router(group.as_bytes()).clone();
                if router != me && matches!(state, "Held" | "Cooldown") {
                    truth.push((router, group, me.clone()));
                }
            }
            for group in 0..self.oracle.groups() {
                let members = self.oracle.members(group).iter().filter(|m| m.at == self.life(place)).count();
                if members > 0 && !node.holds(self.groups[group].as_bytes()) {
                    let what = format!("{me} holds no {} but has {members} members", self.groups[group]);
                    return Err(Violation::new("members", what));
                }
            }
            let rows = node.rows().into_iter().filter(|(.., present)| *present);
            seen.extend(rows.map(|(group, source, ..)| (me.clone(), group, source)));
        }
        truth.sort();
        seen.sort();
        if let Some((router, group, source)) = truth.iter().find(|row| seen.binary_search(row).is_err()) {
            return Err(Violation::new(
                "P5",
                format!("missing row: {router} does not know that {source} holds {group}"),
            ));
        }
        if let Some((router, group, source)) = seen.iter().find(|row| truth.binary_search(row).is_err()) {
            return Err(Violation::new(
                "P5",
                format!("phantom row: {router} believes that {source} holds {group}"),
            ));
        }
        Ok(())
    }

    /// Checks an idle, fully connected cluster of at least two nodes, and passes in any other state.
    ///
    /// Every node must be `Ready`, and every held group must have a row at its router. A row for a group that
    /// its source does not know is allowed only if the source's last join or leave preceded the last view
    /// change. Unlike [`Cluster::check_tables`], this holds before any timer has repaired a table.
    ///
    /// # Errors
    /// Returns a P5 violation with the first difference.
    pub fn check_quiet(&self) -> Checked {
        let told = self.linked.as_ref().is_none_or(|linked| !linked.is_any_pending());
        let moving = !told || self.net.disturbed() || self.net.in_flight() > 0 || self.net.woken();
        let running: Vec<usize> = self.running().collect();
        let meshed = running.iter().all(|a| running.iter().all(|b| a == b || self.connected(*a, *b)));
        let alone = running.len() < 2;
        if moving || !meshed || alone || running.iter().any(|place| self.slots[*place].work) {
            return Ok(());
        }
        if !self.is_ready() {
            return Err(Violation::new(
                "P5",
                format!("idle and connected, but not Ready\n{}", self.describe()),
            ));
        }
        let mut rows = Vec::new();
        let mut claims = Vec::new();
        for place in running {
            let Some(node) = self.node(place) else { continue };
            let me = node.me().clone();
            let published = node.published();
            let routed_here = |group: &Group| *published.router(group.as_bytes()) == me;
            let present = node.rows().into_iter().filter(|(group, _, _, there)| *there && routed_here(group));
            rows.extend(present.map(|(group, source, ..)| (group, source)));
            claims.extend(node.claims().into_iter().map(|(group, state, _)| {
                let is_router = published.router(group.as_bytes()) == &me;
                (group, me.clone(), matches!(state, "Held" | "Cooldown") && !is_router)
            }));
        }
        rows.sort();
        claims.sort();
        let row = |group: &Group, source: &Peer| rows.binary_search(&(group.clone(), source.clone())).is_ok();
        if let Some((group, source, _)) = claims.iter().find(|(g, s, needed)| *needed && !row(g, s)) {
            return Err(Violation::new(
                "P5",
                format!("idle, but the row of {source} for {group} is missing"),
            ));
        }
        // A row older than the view may be left over from a group that moved to another router and back. The
        // sweep and the digests repair that. So a row is stale only if its source has joined or left since the last
        // view change, and has no claim now.
        let known = |group: &Group, source: &Peer| {
            let place = self.names.get(&source.node).copied().unwrap_or(usize::MAX);
            let index = self.group_index.get(group).copied().unwrap_or(usize::MAX);
            let life = Life { place, life: source.incarnation.get() };
            let touched = self.touched.get(&(index, life)).copied().unwrap_or(0);
            touched <= self.view_changed || claims.iter().any(|(g, s, _)| g == group && s == source)
        };
        if let Some((group, source)) = rows.iter().find(|(g, s)| !known(g, s)) {
            return Err(Violation::new("P5", format!("idle, but {source} has a stale row for {group}")));
        }
        Ok(())
    }

    /// Checks that no draining node still waits for a peer.
    ///
    /// # Errors
    /// Returns a P6 violation that names the peers.
    pub fn check_drained(&self) -> Checked {
        for place in self.running().filter(|place| self.slots[*place].drained) {
            let waits = self.node(place).map(Node::drain_waiting_for).unwrap_or_default();
            if !waits.is_empty() {
                return Err(Violation::new("P6", format!("n{place} drains and waits for {waits:?}")));
            }
        }
        Ok(())
    }

    /// Checks that no broadcast is in flight, that every receipt has been issued, and that no node has
    /// counted a violation of the transport contract.
    ///
    /// # Errors
    /// Returns a P6 or `"contract"` violation.
    pub fn check_settled(&self) -> Checked {
        if let Some((_, cast)) = self.receipts.iter().next() {
            let origin = self.oracle.origin(*cast);
            return Err(Violation::new("P6", format!("a receipt of {origin:?} is never issued")));
        }
        for place in self.running() {
            let Some(node) = self.node(place) else { continue };
            if node.in_flight() != (0, 0) {
                let what = format!("{} still has {:?} broadcasts in flight", node.me(), node.in_flight());
                return Err(Violation::new("P6", what));
            }
            if let queued @ 1.. = self.slots[place].queues.len() {
                return Err(Violation::new(
                    "P6",
                    format!("{} still has {queued} broadcasts queued", node.me()),
                ));
            }
            if node.violations() > 0 {
                let what = format!("{} counts {} violations", node.me(), node.violations());
                return Err(Violation::new("contract", what));
            }
        }
        Ok(())
    }

    /// Checks that the nodes keep no state for groups. Call it after all members have left and all tombstones
    /// have expired.
    ///
    /// # Errors
    /// Returns a P7 violation that lists the remaining state.
    pub fn check_empty(&self) -> Checked {
        for place in self.running() {
            let Some(node) = self.node(place) else { continue };
            let counts = node.counts();
            // A node keeps a deduplication window for each connected origin.
            let windows = node.window_lengths();
            let largest = windows.iter().copied().max().unwrap_or(0);
            if counts != crate::node::Counts::default()
                || node.footprint() > windows.iter().sum()
                || largest as u64 > DISTANCE_FACTOR * self.settings.dedupe_window
                || self.net.in_flight() > 0
            {
                let what = format!(
                    "{} leaks {} entries: {counts:?} {:?} {:?}",
                    node.me(),
                    node.footprint(),
                    node.claims(),
                    node.rows()
                );
                return Err(Violation::new("P7", what));
            }
        }
        Ok(())
    }

    /// Checks that a broadcast in a calm cluster sent its payload once to the router, once to each holder,
    /// and to no other node.
    ///
    /// # Errors
    /// Returns a P4 violation, or `"calm"` if the cluster has not been calm since the broadcast began.
    pub fn check_precision(&self, cast: CastId, place: usize, group: usize) -> Checked {
        if !self.oracle.is_calm_since(cast) {
            return Err(Violation::new("calm", "the healed cluster is not calm"));
        }
        let name = &self.groups[group];
        let Some(node) = self.node(place) else { return Ok(()) };
        let router = node.with_published(|p| p.router(name.as_bytes()).clone());
        let holds = |place: usize| {
            let claims = self.node(place).map(Node::claims).unwrap_or_default();
            claims.iter().any(|(group, state, _)| group == name && matches!(*state, "Held" | "Cooldown"))
        };
        let mut expected: Vec<usize> =
            self.running().filter(|other| holds(*other) || self.peer(*other) == router).collect();
        expected.retain(|other| *other != place);
        let mut sent = self.oracle.sent_to(cast);
        sent.sort_unstable();
        if sent != expected {
            let what =
                format!("n{place} to group {group} via {router}: sent to {sent:?}, needed by {expected:?}");
            return Err(Violation::new("P4", what));
        }
        Ok(())
    }

    /// Describes the status, view and connections of each running node, for a failure report.
    pub fn describe(&self) -> String {
        let mut text = String::new();
        for place in self.running() {
            let Some(node) = self.node(place) else { continue };
            node.with_published(|p: &Published| {
                text.push_str(&format!(
                    "{}: {} view {} ({}) connected {:?}\n",
                    p.me, p.status, p.view, p.hash, p.connected
                ));
            });
        }
        text
    }
}
