//! Checks the protocol's guarantees at deliveries, at receipts and in quiet states.

use super::*;

impl Cluster {
    /// P1: when a receipt is issued, every required receiver that the origin does not suspect has the
    /// broadcast.
    pub(super) fn check_receipt(&self, s: &mut State, ticket: u64) {
        let Some(cast) = s.broadcasts.get_mut(&ticket) else { return };
        cast.settled = true;
        let (cast, origin) = (&s.broadcasts[&ticket], s.broadcasts[&ticket].origin);
        let mut backlog = s.hosts.iter().flat_map(|host| host.backlog.values().flatten());
        if backlog.any(|it| index(&it.origin) == origin && self.ticket_of(s, &it.origin, it.seq) < ticket) {
            self.coverage.mark(CoverPoint::ReceiptAheadOfBacklog);
        }
        let suspects = &s.hosts[cast.origin].suspects;
        if let Some(missed) =
            cast.required.iter().find(|p| !cast.received.contains_key(*p) && !suspects.contains(*p))
        {
            s.violation.get_or_insert(format!("P1: {missed} missed broadcast {ticket} despite its receipt"));
        }
    }

    /// Removes the required deliveries that a fault excuses: the loss of the link between `a` and `b`, or the
    /// crash of `a` if `b` is `None`.
    pub(super) fn excuse(s: &mut State, a: &Peer, b: Option<&Peer>) {
        for cast in s.broadcasts.values_mut() {
            let origin =
                Peer::new(name(cast.origin), Incarnation::new(s.hosts[cast.origin].incarnation).unwrap());
            match b {
                None if origin == *a => cast.required.clear(),
                None => {
                    cast.required.remove(a);
                }
                Some(b) if origin == *a => {
                    cast.required.remove(b);
                }
                Some(b) if origin == *b => {
                    cast.required.remove(a);
                }
                Some(_) => {}
            }
        }
    }

    /// Records a delivery and checks P2 (no duplicates) and P3 (order per origin and group, whatever the faults).
    pub(super) fn record_delivery(&self, s: &mut State, to: &Peer, ticket: u64) {
        let Some(cast) = s.broadcasts.get_mut(&ticket) else { return };
        let times = cast.received.entry(to.clone()).or_default();
        *times += 1;
        if *times > 1 {
            s.violation.get_or_insert(format!("P2: {to} received broadcast {ticket} twice"));
        }
        let (origin, group) = (cast.origin, cast.group);
        let mut later = s.broadcasts.iter().filter(|(other, _)| **other > ticket);
        if let Some((late, _)) = later
            .find(|(_, cast)| cast.origin == origin && cast.group == group && cast.received.contains_key(to))
        {
            s.violation.get_or_insert(format!("P3: {to} received broadcast {ticket} after {late}"));
        }
    }

    /// P4: the payload reaches the router and each holder at most once, and no other node.
    pub(super) fn check_precision(&self, s: &mut State, to: &Peer, message: &DataMessage) {
        let (DataMessage::Route { cast, .. } | DataMessage::Deliver { cast, .. }) = message;
        for (seq, group) in cast.items() {
            let ticket = self.ticket_of(s, &cast.id.origin, seq);
            let holder = s.hosts[index(to)].node.as_ref().is_some_and(|node| {
                node.claims().iter().any(|(claimed, ..)| claimed == group)
                    || node.with_published(|p| *p.router(group.as_bytes()) == *to)
            });
            let Some(cast) = s.broadcasts.get_mut(&ticket).filter(|cast| cast.precise) else { continue };
            let holder = holder || cast.held.contains(to);
            let times = cast.frames.entry(to.clone()).or_default();
            *times += 1;
            if *times > 1 || !holder {
                s.violation.get_or_insert(format!(
                    "P4: broadcast {ticket} reached {to} {times} times (router or holder: {holder})"
                ));
            }
        }
    }

    pub(super) fn all_ready(&self, s: &State) -> bool {
        let hashes: BTreeSet<_> = s.hosts.iter().flat_map(|h| &h.node).map(|n| n.published().hash).collect();
        let ready = s.hosts.iter().flat_map(|h| &h.node).all(|n| n.published().status == Status::Ready);
        ready && hashes.len() == 1 && s.half_open.is_empty() && self.meshed(s)
    }

    /// Maps a broadcast id to its ticket, or to 0. An origin's tickets and sequence numbers have the same
    /// order.
    pub(super) fn ticket_of(&self, s: &State, origin: &Peer, seq: u64) -> u64 {
        let own: Vec<u64> =
            s.broadcasts.iter().filter(|(_, c)| c.origin == index(origin)).map(|(t, _)| *t).collect();
        own.get(seq as usize - 1).copied().unwrap_or(0)
    }

    /// True if every live node is connected to exactly the other live nodes and suspects none.
    pub(super) fn meshed(&self, s: &State) -> bool {
        let alive: BTreeSet<Peer> =
            (0..self.nodes).filter(|i| s.hosts[*i].node.is_some()).map(|i| self.peer(s, i)).collect();
        alive.iter().all(|p| {
            let mut known = s.hosts[index(p)].up.clone();
            known.insert(p.clone());
            known == alive && s.hosts[index(p)].suspects.is_empty()
        })
    }

    /// Checks P1, P5 and P6 if the state is quiet. Any other state passes.
    pub(super) fn check_quiet(&self, s: &State) -> Result<(), String> {
        let working = self.stepwise_gathers
            && s.hosts
                .iter()
                .flat_map(|h| &h.node)
                .any(|n| n.with_published(|p| p.status == Status::Rebalancing));
        let waits = s.hosts.iter().any(|host| host.has_deferred || !host.backlog.is_empty());
        if !s.net.is_empty() || !s.half_open.is_empty() || working || waits || !self.meshed(s) {
            return Ok(());
        }
        let nodes: Vec<&Node<u8>> = s.hosts.iter().filter_map(|h| h.node.as_deref()).collect();
        if let [only] = nodes.as_slice() {
            if !only.with_published(|p| p.settled) {
                return Ok(());
            }
        }
        let first = nodes.first().map(|n| n.published().hash);
        for node in &nodes {
            let published = node.published();
            if published.status != Status::Ready || Some(published.hash) != first {
                return Err(format!("P5: quiet, but {} is {}", node.me(), published.status));
            }
            if node.in_flight() != (0, 0) {
                return Err(format!("P6: quiet, but {} has broadcasts in flight", node.me()));
            }
        }
        if let Some(host) = s.hosts.iter().find(|host| !host.joining.is_empty()) {
            return Err(format!("P6: quiet, but a join is pending: {:?}", host.joining));
        }
        self.check_tables(s, true)?;
        for cast in s.broadcasts.values() {
            if let Some(missed) = cast.required.iter().find(|p| !cast.received.contains_key(*p)) {
                return Err(format!("P1: {missed} never received a broadcast from {}", name(cast.origin)));
            }
        }
        self.check_after_timers(s)
    }

    /// P5: the routing tables hold exactly the rows that the members need.
    ///
    /// With `before_timers`, extra rows that a timer will remove are allowed: rows at a former router, rows
    /// whose source still has a claim to retract, and rows older than the source's announcement. The last
    /// kind remains when a group is vacated while it has another router and then moves back; sweeps and
    /// digests remove it.
    pub(super) fn check_tables(&self, s: &State, before_timers: bool) -> Result<(), String> {
        let nodes: Vec<&Node<u8>> = s.hosts.iter().filter_map(|h| h.node.as_deref()).collect();
        let mut truth = BTreeSet::new();
        for host in &s.hosts {
            let Some(node) = host.node.as_deref() else { continue };
            for group in host.joined.iter().map(|group| self.groups[*group].clone()) {
                if !node.holds(group.as_bytes()) {
                    return Err(format!("P5: {} has forgotten its member of {group}", node.me()));
                }
                let router = node.with_published(|p| p.router(group.as_bytes()).clone());
                if router != *node.me() {
                    truth.insert((router, group, node.me().clone()));
                }
            }
        }
        let mut actual = BTreeSet::new();
        for node in &nodes {
            for (group, source, version, present) in node.rows() {
                let router = node.with_published(|p| p.router(group.as_bytes()).clone());
                if !present || (before_timers && router != *node.me()) {
                    continue;
                }
                let row = (node.me().clone(), group.clone(), source.clone());
                if before_timers && !truth.contains(&row) {
                    let Some(at) = nodes.iter().find(|n| *n.me() == source) else {
                        return Err(format!("P5: quiet, but {} has a row of crashed {source}", node.me()));
                    };
                    if version < at.announced() || at.claims().iter().any(|(g, ..)| *g == group) {
                        self.coverage.mark(CoverPoint::TransientRow);
                        continue;
                    }
                }
                actual.insert(row);
            }
        }
        if let Some((router, group, source)) = truth.difference(&actual).next() {
            return Err(format!("P5: {router} lacks the row of {source} for {group}"));
        }
        if let Some((router, group, source)) = actual.difference(&truth).next() {
            return Err(format!("P5: {router} has a stale row of {source} for {group}"));
        }
        Ok(())
    }

    /// Fires all timers several times on a clone of the state, then checks that every table is exact and
    /// every remaining claim is `Held`.
    pub(super) fn check_after_timers(&self, s: &State) -> Result<(), String> {
        let mut hasher = std::hash::DefaultHasher::new();
        s.hosts.iter().for_each(|host| (host.fingerprint, &host.joined).hash(&mut hasher));
        let fingerprint = hasher.finish();
        if self.coverage.converged.lock().unwrap().contains(&fingerprint) {
            return Ok(());
        }
        let fast = Cluster { stepwise_gathers: false, coverage: Arc::default(), ..self.clone() };
        let mut s = s.clone();
        // Enough passes for a retraction, two digests, a repair and the expiry of tombstones.
        for _ in 0..5 {
            s.now += NEVER.as_secs();
            for i in 0..fast.nodes {
                fast.apply(&mut s, i, |node, out, now| node.handle_timeout(out, now));
            }
            fast.deliver_all(&mut s, |_| true);
        }
        if let Some(violation) = s.violation {
            return Err(violation);
        }
        for node in s.hosts.iter().flat_map(|host| &host.node) {
            let status = node.published().status;
            if status != Status::Ready || node.in_flight() != (0, 0) {
                return Err(format!(
                    "P5: all timers ran, but {} is {status}: {:?}",
                    node.me(),
                    node.in_flight()
                ));
            }
            if let Some((group, state, _)) = node.claims().iter().find(|(_, state, _)| *state != "Held") {
                return Err(format!("P5: all timers ran, but {group} is {state} at {}", node.me()));
            }
        }
        fast.check_tables(&s, false).map_err(|violation| format!("{violation}, after all timers ran"))?;
        self.coverage.mark(CoverPoint::Converged);
        self.coverage.converged.lock().unwrap().insert(fingerprint);
        Ok(())
    }
}
