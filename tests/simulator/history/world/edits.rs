//! Clients that remove messages, clear a group and scroll back.

use super::*;

/// The clocks of two sides may disagree by this much about the order of a publish and a clear.
const CLOCK_ERROR: Duration = Duration::from_secs(1);

impl World {
    /// Works on the messages that any node has acknowledged, so also on those of another side of a split.
    pub(super) async fn moderator(self: Rc<Self>, node: usize, mut dice: Dice) {
        while !self.quiet.get() {
            sleep(dice.millis(1200)).await;
            let group = dice.below(GROUPS.len());
            let recent = self.ledgers[group].borrow().acknowledged.iter().rev().nth(dice.below(30)).cloned();
            let (Some(history), Some((position, payload))) = (self.history(node), recent) else { continue };
            match dice.below(8) {
                0 if self.scenario.is_about_splits() && group == 1 => self.clear(&history, node, group).await,
                0..=2 => self.scroll(&history, group, position, 1 + dice.below(5)).await,
                _ => self.remove(&history, node, group, (position, payload)).await,
            }
        }
    }

    async fn remove(
        &self,
        history: &History,
        node: usize,
        group: usize,
        (position, payload): (Position, Bytes),
    ) {
        self.ledgers[group].borrow_mut().may_be_removed.insert(payload.clone());
        let began = self.began.elapsed();
        let result = history.remove(GROUPS[group], position).await;
        self.log(format!(
            "{} remove {payload:?} at {position:?} on {} since {began:?}: {result:?}",
            GROUPS[group], NAMES[node]
        ));
        if result == Ok(true) {
            self.removed_on.borrow_mut().insert((process(history), payload.clone()), began);
        }
        self.ledgers[group].borrow_mut().removed.extend(result.is_ok().then_some(payload));
    }

    async fn clear(&self, history: &History, node: usize, group: usize) {
        let began = self.began.elapsed();
        let result = history.clear(GROUPS[group]).await;
        self.log(format!("{} clear on {} since {began:?}: {result:?}", GROUPS[group], NAMES[node]));
        if !result.as_ref().is_err_and(|error| error.applied() == Applied::No) {
            self.clears.borrow_mut().push((group, began..self.began.elapsed(), result.is_ok()));
        }
    }

    /// Reads up to three pages before `anchor`.
    async fn scroll(&self, history: &History, group: usize, anchor: Position, limit: usize) {
        let (mut messages, mut next) = (Vec::new(), anchor);
        for _ in 0..3 {
            let Ok(page) = history.read_before(GROUPS[group], next, limit).await else { break };
            messages.splice(..0, page.messages);
            next = page.next;
        }
        self.ledgers[group].borrow_mut().scrolls.push((messages, anchor));
    }

    /// Records a message that a subscriber receives after its own node has removed it. A change of the network can
    /// put the node on a side that has not seen the removal.
    pub(super) fn check_received(&self, history: &History, group: usize, event: &HistoryEvent) {
        let HistoryEvent::Message(message) = event else { return };
        let Some(began) =
            self.removed_on.borrow().get(&(process(history), message.payload().clone())).copied()
        else {
            return;
        };
        if !self.scenario.is_about_splits() || self.disturbed.get() + Duration::from_secs(4) < began {
            self.ledgers[group].borrow_mut().received_late.push(message.clone());
        }
    }

    /// Adds the messages that the clears must or may have removed to the ledgers.
    pub(super) fn account_for_clears(&self) {
        for (group, clear, is_acknowledged) in self.clears.take() {
            let mut ledger = self.ledgers[group].borrow_mut();
            ledger.was_cleared = true;
            for (payload, publish) in self.publishes.borrow().iter() {
                if publish.start < clear.end + CLOCK_ERROR {
                    ledger.may_be_removed.insert(payload.clone());
                }
                if is_acknowledged && publish.end + CLOCK_ERROR < clear.start {
                    ledger.removed.insert(payload.clone());
                }
            }
        }
    }
}

/// Names the node with its incarnation: a crashed process's buffers do not see its successor's removals.
fn process(history: &History) -> String {
    format!("{history:?}")
}
