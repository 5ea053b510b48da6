//! The initial state, the enabled actions and their successor states.

use super::*;

impl Model for Cluster {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let host = Host {
            incarnation: 1,
            node: None,
            fingerprint: 0,
            up: BTreeSet::new(),
            suspects: BTreeSet::new(),
            joined: BTreeSet::new(),
            joining: BTreeMap::new(),
            has_deferred: false,
            backlog: BTreeMap::new(),
        };
        let mut s = State {
            hosts: vec![host; self.nodes],
            net: BTreeMap::new(),
            half_open: BTreeSet::new(),
            broadcasts: BTreeMap::new(),
            budget: self.budget,
            now: 0,
            ticket: 0,
            violation: None,
        };
        for i in 0..self.nodes {
            self.start_node(&mut s, i);
        }
        for i in 0..self.start {
            for j in 0..i {
                let (pi, pj) = (self.peer(&s, i), self.peer(&s, j));
                self.up(&mut s, j, pi);
                self.up(&mut s, i, pj);
            }
            self.apply(&mut s, i, |node, _, now| node.handle_discovery_settled(now));
        }
        if self.stepwise_gathers {
            // The initial view changes are not under test, so complete their gathers here.
            let fast = Cluster { stepwise_gathers: false, ..self.clone() };
            loop {
                fast.deliver_all(&mut s, |_| true);
                for i in 0..self.nodes {
                    fast.apply(&mut s, i, |_, _, _| ());
                }
                if s.net.is_empty() {
                    break;
                }
            }
        } else {
            self.deliver_all(&mut s, |_| true);
        }
        for (i, g) in self.members.iter().copied() {
            self.apply(&mut s, i, |node, _, now| node.join(self.groups[g].clone(), 1, 0, Ticket(0), now));
            self.deliver_all(&mut s, |_| true);
            s.hosts[i].joined.insert(g);
        }
        vec![s]
    }

    fn actions(&self, s: &State, out: &mut Vec<Action>) {
        // stateright checks its own limit only once per 1,500 states, which is too coarse for a debug build.
        let expanded = self.coverage.expanded.fetch_add(1, Ordering::Relaxed);
        if expanded >= self.max_expanded && !self.coverage.finished.load(Ordering::Relaxed) {
            return;
        }
        if s.violation.is_some() {
            return;
        }
        for (key, _) in s.net.iter() {
            let (from, to, lane) = key;
            let host = &s.hosts[index(to)];
            if host.node.is_some() && self.peer(s, index(to)) == *to && host.up.contains(from) {
                out.push(Action::Deliver(from.clone(), to.clone(), *lane));
            }
        }
        for i in 0..self.nodes {
            let host = &s.hosts[i];
            let Some(node) = host.node.as_deref() else {
                if s.budget.restarts > 0 {
                    out.push(Action::Restart(i));
                }
                continue;
            };
            let me = self.peer(s, i);
            for j in 0..self.nodes {
                if i < j && s.hosts[j].node.is_some() && s.budget.connects > 0 && self.disconnected(s, i, j) {
                    out.push(Action::HalfUp(i, j));
                    if self.nodes < 4 {
                        out.push(Action::HalfUp(j, i));
                    }
                }
                if s.half_open.contains(&(i, j)) {
                    out.push(Action::FullUp(i, j));
                }
            }
            for peer in &host.up {
                let other = &s.hosts[index(peer)];
                let dead = other.node.is_none() || self.peer(s, index(peer)) != *peer;
                let half_open = s.half_open.iter().any(|(x, y)| (*x, *y) == (index(peer), i));
                let closed = !dead && !other.up.contains(&me) && !half_open;
                if dead || closed || s.budget.cuts > 0 {
                    out.push(Action::Down(i, peer.clone()));
                }
                if host.suspects.contains(peer) {
                    out.push(Action::Resume(i, peer.clone()));
                } else if s.budget.suspects > 0 {
                    out.push(Action::Suspect(i, peer.clone()));
                }
            }
            let [may_join, may_broadcast, may_crash] =
                self.roles.map_or([true; 3], |roles| roles.map(|at| at == i));
            if s.budget.drains > 0 && may_crash {
                out.push(Action::Drain(i));
            }
            if s.budget.crashes > 0 && may_crash {
                out.push(Action::Crash(i));
            }
            let (settled, rebalancing) =
                node.with_published(|p| (p.settled, p.status == Status::Rebalancing));
            if !settled {
                out.push(Action::Settle(i));
            }
            if self.stepwise_gathers && rebalancing {
                out.push(Action::Work(i));
            }
            if host.has_deferred {
                out.push(Action::Release(i));
            }
            out.extend(host.backlog.keys().map(|group| Action::Complete(i, *group)));
            let claims = node.claims();
            if claims.iter().any(|(_, state, _)| matches!(*state, "Cooldown" | "Retracting")) {
                out.push(Action::Tick(i));
            }
            if s.budget.timeouts > 0 && claims.iter().any(|(_, state, _)| *state == "Claiming") {
                out.push(Action::ClaimTimeout(i));
            }
            for g in 0..self.groups.len() {
                let joined = host.joined.contains(&g);
                if may_join
                    && settled
                    && s.budget.joins > 0
                    && !joined
                    && !host.joining.values().any(|x| *x == g)
                {
                    out.push(Action::Join(i, g));
                }
                if joined && s.budget.leaves > 0 {
                    out.push(Action::Leave(i, g));
                }
                let idle = self.required(s, i, g).is_empty();
                if (if idle { s.budget.idle_broadcasts } else { s.budget.broadcasts }) > 0 && may_broadcast {
                    out.push(Action::Broadcast(i, g));
                }
            }
        }
    }

    fn next_state(&self, last: &State, act: Action) -> Option<State> {
        let mut s = last.clone();
        let changes = !matches!(
            act,
            Action::Deliver(..)
                | Action::Join(..)
                | Action::Tick(_)
                | Action::Work(_)
                | Action::Broadcast(..)
                | Action::Release(_)
                | Action::Complete(..)
        );
        if changes {
            s.broadcasts.values_mut().for_each(|cast| cast.precise = false);
        }
        match act {
            Action::Deliver(from, to, lane) => self.deliver(&mut s, &from, &to, lane),
            Action::HalfUp(i, j) => {
                // The acceptor sees the link first, and the dialler in `FullUp`.
                s.budget.connects -= 1;
                let pi = self.peer(&s, i);
                s.half_open.insert((i, j));
                self.up(&mut s, j, pi);
            }
            Action::FullUp(i, j) => {
                s.half_open.remove(&(i, j));
                let pj = self.peer(&s, j);
                self.up(&mut s, i, pj);
            }
            Action::Down(i, peer) => {
                let other = &s.hosts[index(&peer)];
                let dead = other.node.is_none() || self.peer(&s, index(&peer)) != peer;
                if !dead && other.up.contains(&self.peer(&s, i)) {
                    s.budget.cuts -= 1;
                } else if !dead && s.half_open.contains(&(index(&peer), i)) {
                    s.budget.cuts = s.budget.cuts.checked_sub(1)?;
                }
                s.half_open.remove(&(index(&peer), i));
                s.half_open.remove(&(i, index(&peer)));
                self.down(&mut s, i, &peer);
            }
            Action::Suspect(i, peer) => {
                s.budget.suspects -= 1;
                s.hosts[i].suspects.insert(peer.clone());
                self.apply(&mut s, i, |node, out, now| node.handle_peer_suspect(&peer, out, now));
            }
            Action::Resume(i, peer) => {
                s.hosts[i].suspects.remove(&peer);
                self.apply(&mut s, i, |node, out, now| node.handle_peer_resumed(&peer, out, now));
            }
            Action::Crash(i) => {
                s.budget.crashes -= 1;
                self.coverage.mark(CoverPoint::Crash);
                let me = self.peer(&s, i);
                Self::excuse(&mut s, &me, None);
                s.net.retain(|(_, to, _), _| *to != me);
                s.half_open.retain(|(x, y)| *x != i && *y != i);
                self.store_node(&mut s, i, None);
                let host = &mut s.hosts[i];
                host.up.clear();
                host.suspects.clear();
                host.joined.clear();
                host.joining.clear();
                host.has_deferred = false;
                host.backlog.clear();
            }
            Action::Restart(i) => {
                s.budget.restarts -= 1;
                self.coverage.mark(CoverPoint::Restart);
                s.hosts[i].incarnation += 1;
                s.broadcasts.retain(|_, cast| cast.origin != i);
                self.start_node(&mut s, i);
            }
            Action::Settle(i) => {
                self.apply(&mut s, i, |node, _, now| node.handle_discovery_settled(now));
            }
            Action::Join(i, g) => {
                s.budget.joins -= 1;
                s.ticket += 1;
                let (ticket, group) = (s.ticket, self.groups[g].clone());
                s.hosts[i].joining.insert(ticket, g);
                let start = self.apply(&mut s, i, |node, _, now| node.join(group, 1, 0, Ticket(ticket), now));
                match start {
                    Some(JoinStart::Waiting) => {}
                    Some(JoinStart::Joined) => {
                        s.hosts[i].joining.remove(&ticket);
                        s.hosts[i].joined.insert(g);
                    }
                    _ => return None,
                }
            }
            Action::Leave(i, g) => {
                s.budget.leaves -= 1;
                s.hosts[i].joined.remove(&g);
                let me = self.peer(&s, i);
                for cast in s.broadcasts.values_mut().filter(|cast| cast.group == g) {
                    cast.required.remove(&me);
                }
                let group = self.groups[g].clone();
                self.apply(&mut s, i, |node, _, now| node.leave(group.as_bytes(), 1, now));
            }
            Action::Tick(i) => {
                self.apply(&mut s, i, |node, out, now| node.handle_timeout(out, now));
            }
            Action::ClaimTimeout(i) => {
                s.budget.timeouts -= 1;
                s.now += 1;
                self.apply(&mut s, i, |node, out, now| node.handle_timeout(out, now));
            }
            Action::Work(i) => {
                self.apply(&mut s, i, |node, _, now| node.work(now));
            }
            Action::Release(i) => self.release(&mut s, i),
            Action::Complete(i, g) => self.complete_oldest(&mut s, i, g),
            Action::Drain(i) => {
                s.budget.drains -= 1;
                self.coverage.mark(CoverPoint::Drain);
                self.apply(&mut s, i, |node, _, now| node.drain(now));
            }
            Action::Broadcast(i, g) => {
                s.ticket += 1;
                let ticket = s.ticket;
                let required = self.required(&s, i, g);
                let own = s.hosts[i].joined.contains(&g);
                if required.is_empty() {
                    s.budget.idle_broadcasts -= 1;
                    let nobody = s.hosts.iter().all(|host| !host.joined.contains(&g));
                    if nobody || own {
                        self.coverage.mark(if own {
                            CoverPoint::BroadcastToOwnGroup
                        } else {
                            CoverPoint::BroadcastToEmptyGroup
                        });
                    }
                } else {
                    s.budget.broadcasts -= 1;
                }
                let precise = self.all_ready(&s);
                let claimed = |host: &&Host| {
                    host.node.iter().any(|n| n.claims().iter().any(|(group, ..)| *group == self.groups[g]))
                };
                let held: BTreeSet<Peer> =
                    s.hosts.iter().filter(claimed).flat_map(|h| &h.node).map(|n| n.me().clone()).collect();
                let (received, frames) = (BTreeMap::new(), BTreeMap::new());
                s.broadcasts.insert(
                    ticket,
                    Broadcast {
                        origin: i,
                        group: g,
                        required,
                        received,
                        precise,
                        held,
                        frames,
                        settled: false,
                    },
                );
                let cast = NewCast {
                    group: self.groups[g].clone(),
                    body: Bytes::new(),
                    except: None,
                    headers: self.headers(ticket),
                    at_most_once: false,
                    audience: Audience::Group,
                    ticket: Some(Ticket(ticket)),
                };
                match self.apply(&mut s, i, |node, out, _| entry::broadcast(node, &cast, out)) {
                    Some(Begun::Sent { .. }) if !own && !self.batching && s.net == last.net => {
                        if !s.broadcasts[&ticket].settled {
                            self.coverage.mark(CoverPoint::PathBarrier);
                        }
                    }
                    Some(Begun::Sent { deliver_here, .. }) if own && !deliver_here => {
                        s.violation =
                            Some(format!("P1: {} did not deliver its own broadcast locally", name(i)));
                    }
                    Some(Begun::Sent { .. }) => {}
                    _ => return None,
                }
            }
        }
        if self.instant_acks {
            self.deliver_all(&mut s, |packet| {
                matches!(
                    packet,
                    Packet::Selective(_)
                        | Packet::Message(
                            Message::Progress(_)
                                | Message::LeavingAck { .. }
                                | Message::DataAck { .. }
                                | Message::ClaimsAck { .. }
                                | Message::RetractAck { .. }
                        )
                )
            });
        } else if self.instant_progress {
            self.deliver_all(&mut s, |packet| {
                matches!(packet, Packet::Message(Message::Progress(_)) | Packet::Selective(_))
            });
        }
        if s.violation.is_none() {
            s.violation = self.check_quiet(&s).err();
        }
        (s != *last).then_some(s)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("the protocol's guarantees hold", |_, s: &State| s.violation.is_none()),
            Property::sometimes("a broadcast is settled", |m: &Cluster, s: &State| {
                m.budget.broadcasts == 0 || s.broadcasts.values().any(|cast| cast.settled)
            }),
        ]
    }
}
