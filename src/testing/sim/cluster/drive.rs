//! Compound steps in a fixed order, for scripted tests and for healing after the fault phase.

use super::*;

impl Cluster {
    /// Applies all enabled steps in a fixed order until the cluster is idle. Held lanes stay held, and time
    /// does not advance.
    ///
    /// # Errors
    /// As [`Cluster::apply`], or P6 if the cluster never becomes idle.
    pub fn run(&mut self) -> Checked {
        for _ in 0..1_000_000 {
            if !self.run_once()? {
                return Ok(());
            }
        }
        Err(Violation::new("P6", "the cluster never becomes idle"))
    }

    fn run_once(&mut self) -> Result<bool, Violation> {
        if self.linked.is_some() {
            return self.run_once_linked();
        }
        let mut moved = false;
        for a in 0..self.slots.len() {
            while self.slots[a].work {
                moved = true;
                self.apply(Step::Work(a as Place))?;
            }
            for b in 0..self.slots.len() {
                if a == b {
                    continue;
                }
                let (link, side) = self.net.link(a, b);
                if link.capacity_freed[side] {
                    moved = true;
                    self.apply(Step::Room(a as Place, b as Place))?;
                }
                let (link, side) = self.net.link(a, b);
                if link.wake[side] && link.connected() {
                    moved = true;
                    self.apply(Step::Send(a as Place, b as Place))?;
                }
                for lane in Lane::ALL {
                    let (link, side) = self.net.link(a, b);
                    if link.may_deliver(side, lane) {
                        moved = true;
                        self.apply(Step::Deliver(a as Place, b as Place, lane))?;
                    }
                }
            }
        }
        Ok(moved)
    }

    /// Advances time tick by tick. After each tick, runs all timers and then [`Cluster::run`].
    ///
    /// # Errors
    /// As [`Cluster::run`].
    pub fn pass_time(&mut self, time: Time) -> Checked {
        let tick = self.settings.tick();
        let end = self.now.saturating_add(time);
        while self.now < end {
            let before = self.now;
            self.apply(Step::Time(tick.min(end - self.now).as_millis() as u32))?;
            if self.now == before {
                self.now = end.min(before + tick);
            }
            for place in 0..self.slots.len() {
                self.apply(Step::Timeout(place as Place))?;
            }
            self.run()?;
        }
        Ok(())
    }

    /// Connects two running nodes. `b` sees the session up first.
    ///
    /// # Errors
    /// As [`Cluster::apply`].
    pub fn connect(&mut self, a: usize, b: usize) -> Checked {
        if self.linked.is_some() {
            return self.apply(Step::Link(LinkStep::Dial(a as Place, b as Place)));
        }
        self.tell_up(b, a)?;
        self.tell_up(a, b)
    }

    /// Cuts a link: both ends see it down, and the frames in flight are lost.
    ///
    /// # Errors
    /// As [`Cluster::apply`].
    pub fn cut(&mut self, a: usize, b: usize) -> Checked {
        self.tell_down(a, b, true)?;
        self.tell_down(b, a, true)
    }

    /// Crashes a node and reports it down to all others at once.
    ///
    /// # Errors
    /// As [`Cluster::apply`].
    pub fn kill(&mut self, place: usize) -> Checked {
        self.crash(place)?;
        for other in 0..self.slots.len() {
            self.tell_down(other, place, true)?;
        }
        Ok(())
    }

    /// Starts these places one by one, connects each to all running nodes and settles its discovery.
    ///
    /// # Errors
    /// As [`Cluster::apply`].
    pub fn start_all(&mut self, places: impl IntoIterator<Item = usize>) -> Checked {
        for place in places {
            self.start(place)?;
            let others: Vec<usize> = self.running().filter(|other| *other != place).collect();
            for other in others {
                self.connect(place, other)?;
            }
            if self.linked.is_some() {
                self.run()?;
            }
            self.settle(place)?;
        }
        Ok(())
    }

    /// Ends every network fault: connects all running nodes, reports crashed ones down, settles discovery,
    /// and leaves no link blocked, held or suspect.
    ///
    /// # Errors
    /// As [`Cluster::apply`].
    pub fn heal(&mut self) -> Checked {
        self.heal_linked()?;
        for (a, b) in self.net.pairs().collect::<Vec<_>>() {
            let (link, _) = self.net.link_mut(a, b);
            link.blocked = [false; 2];
            link.held = [[false; 3]; 2];
            self.calm_is_stale = true;
            for (x, y) in [(a, b), (b, a)] {
                let (link, side) = self.net.link(x, y);
                let dead = link.old[side].is_some()
                    || link.ends[side] == End::Up
                        && (link.ends[1 - side] == End::Gone || (self.node(y).is_none()));
                if dead {
                    self.apply(Step::Down { at: x as Place, of: y as Place, lose: true })?;
                } else {
                    self.apply(Step::Resume { at: x as Place, of: y as Place })?;
                }
            }
            self.apply(Step::Up(a as Place, b as Place))?;
            self.apply(Step::Up(b as Place, a as Place))?;
        }
        for place in 0..self.slots.len() {
            if !self.slots[place].settled {
                self.apply(Step::Settle(place as Place))?;
            }
        }
        Ok(())
    }
}
