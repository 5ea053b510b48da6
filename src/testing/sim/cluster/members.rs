//! Joins and leaves. The oracle counts a member from the success of its join until its leave begins.

use super::*;

impl Cluster {
    /// Begins the join of a new member. Returns its number even if the join is pending or refused, and `None`
    /// if no node is running here.
    ///
    /// # Errors
    /// As [`Cluster::apply`].
    pub fn join(&mut self, place: usize, group: usize) -> Result<Option<u64>, Violation> {
        let Some(number) = self.node(place).map(Node::next_member_number) else { return Ok(None) };
        self.join_as(place, group, number)?;
        Ok(Some(number))
    }

    /// Begins a join of the member with this number, which may have joined before. Returns `None` if no node
    /// is running here or the group is unknown.
    ///
    /// # Errors
    /// As [`Cluster::apply`].
    pub fn join_as(
        &mut self,
        place: usize,
        group: usize,
        number: u64,
    ) -> Result<Option<JoinStart<u64>>, Violation> {
        let Some(name) = self.groups.get(group).cloned() else { return Ok(None) };
        self.next_ticket += 1;
        let ticket = Ticket(self.next_ticket);
        let life = self.life(place);
        let now = self.now;
        let Some(node) = &self.slots[place].node else { return Ok(None) };
        self.steps += 1;
        let start = node.join(name, number, number, ticket, now);
        // A refused join sends nothing to a router.
        if matches!(start, JoinStart::Joined | JoinStart::Waiting) {
            self.touched.insert((group, life), self.steps);
        }
        self.join_began(place, number);
        match &start {
            JoinStart::Joined => self.oracle.joined(group, Joined { at: life, number }),
            JoinStart::Waiting => {
                self.slots[place].waiting.push(PendingJoin { ticket, group, number, since: now });
            }
            JoinStart::AlreadyMember | JoinStart::Unsettled(_) | JoinStart::Refused(_) => {}
        }
        self.collect(place)?;
        Ok(Some(start))
    }

    /// Delivers a message outside its lane, to model a late or duplicated one.
    ///
    /// # Errors
    /// As [`Cluster::apply`].
    pub fn inject(&mut self, from: &Peer, to: usize, message: Message) -> Checked {
        let now = self.now;
        self.input(to, |node, wire| node.handle_message(from, message, wire, now))
    }

    /// Makes a member leave a group.
    ///
    /// # Errors
    /// As [`Cluster::apply`].
    pub fn leave(&mut self, place: usize, group: usize, number: u64) -> Checked {
        let Some(name) = self.groups.get(group).cloned() else { return Ok(()) };
        self.oracle.left(group, Joined { at: self.life(place), number });
        self.touched.insert((group, self.life(place)), self.steps + 1);
        let now = self.now;
        let mut gone = None;
        self.input(place, |node, _| gone = node.leave(name.as_bytes(), number, now))
    }

    /// Makes one of the group's members at `place` leave. `which` selects it, modulo their number.
    pub(super) fn leave_nth(&mut self, place: usize, group: usize, which: usize) -> Checked {
        let life = self.life(place);
        let here: Vec<u64> =
            self.oracle.members(group).iter().filter(|m| m.at == life).map(|m| m.number).collect();
        match here.get(which % here.len().max(1)) {
            Some(number) => self.leave(place, group, *number),
            None => Ok(()),
        }
    }

    /// Cancels one of the pending joins at `place`. `which` selects it, modulo their number.
    pub(super) fn cancel_nth(&mut self, place: usize, which: usize) -> Checked {
        let waiting = &self.slots[place].waiting;
        let Some(waiting) = waiting.get(which % waiting.len().max(1)).cloned() else { return Ok(()) };
        let Some(name) = self.groups.get(waiting.group).cloned() else { return Ok(()) };
        let mut given_up = false;
        self.input(place, |node, _| given_up = node.cancel_join(name.as_bytes(), waiting.ticket).is_some())?;
        if given_up {
            self.slots[place].waiting.retain(|other| other.ticket != waiting.ticket);
        }
        Ok(())
    }

    /// Makes every member leave and cancels every pending join.
    ///
    /// # Errors
    /// As [`Cluster::apply`].
    pub fn leave_all(&mut self) -> Checked {
        for group in 0..self.oracle.groups() {
            for member in self.oracle.members(group).to_vec() {
                self.leave(member.at.place, group, member.number)?;
            }
        }
        for place in 0..self.slots.len() {
            while !self.slots[place].waiting.is_empty() {
                self.cancel_nth(place, 0)?;
            }
        }
        Ok(())
    }
}
