//! Compound steps in a fixed order, for scripted tests and for healing after the fault phase.

use super::*;

impl Cluster {
    /// Carries out everything that is due, in a fixed order, until nothing moves; held lanes stay.
    ///
    /// # Errors
    /// As [`Cluster::apply`]; P6 if it does not come to rest.
    pub fn run(&mut self) -> Checked {
        for _ in 0..1_000_000 {
            if !self.run_once()? {
                return Ok(());
            }
        }
        Err(Violation::new("P6", "the cluster does not come to rest"))
    }

    fn run_once(&mut self) -> Result<bool, Violation> {
        if self.linked.is_some() {
            return self.run_once_linked();
        }
        let mut moved = false;
        for a in 0..self.spots.len() {
            while self.spots[a].work {
                moved = true;
                self.apply(Step::Work(a as Place))?;
            }
            for b in 0..self.spots.len() {
                if a == b {
                    continue;
                }
                let (link, side) = self.net.link(a, b);
                if link.room[side] {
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

    /// Time goes by in ticks; everything due is carried out after each.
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
            for place in 0..self.spots.len() {
                self.apply(Step::Timeout(place as Place))?;
            }
            self.run()?;
        }
        Ok(())
    }

    /// Links two running nodes, the second one told first.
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

    /// Cuts a link: both ends are told, what was on its way is lost.
    ///
    /// # Errors
    /// As [`Cluster::apply`].
    pub fn cut(&mut self, a: usize, b: usize) -> Checked {
        self.tell_down(a, b, true)?;
        self.tell_down(b, a, true)
    }

    /// A node dies and everybody finds out at once.
    ///
    /// # Errors
    /// As [`Cluster::apply`].
    pub fn kill(&mut self, place: usize) -> Checked {
        self.crash(place)?;
        for other in 0..self.spots.len() {
            self.tell_down(other, place, true)?;
        }
        Ok(())
    }

    /// Starts these places and links all that run.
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

    /// Ends every fault: links are whole and nothing is blocked, held or suspect.
    ///
    /// # Errors
    /// As [`Cluster::apply`].
    pub fn heal(&mut self) -> Checked {
        self.heal_linked()?;
        for (a, b) in self.net.pairs().collect::<Vec<_>>() {
            let (link, _) = self.net.link_mut(a, b);
            link.blocked = [false; 2];
            link.held = [[false; 3]; 2];
            self.stale = true;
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
        for place in 0..self.spots.len() {
            if !self.spots[place].settled {
                self.apply(Step::Settle(place as Place))?;
            }
        }
        Ok(())
    }
}
