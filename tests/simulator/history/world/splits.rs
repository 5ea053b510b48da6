//! Network splits in which every side publishes, and a second fault during the merge.

use super::*;

impl World {
    /// Runs one split, its heal, and for some seeds a second fault.
    pub(super) async fn split_and_heal(&self, dice: &mut Dice, is_last: bool) -> Result<(), String> {
        self.hurry(Duration::from_millis(1100));
        sleep(Duration::from_secs(1)).await;
        let cut_off = self.split(dice);
        if self.scenario == Scenario::AcceptedLoss {
            sleep(Duration::from_secs(3) + dice.millis(12_000)).await;
            self.disturb(format!("accept the loss on {}", NAMES[cut_off]));
            self.may_move.set(true);
            self.nodes.borrow()[cut_off].as_ref().unwrap().0.accept_loss();
        }
        // After 30 s, a side continues the groups of which it has no replica.
        let beyond_grace = if dice.below(4) == 0 { Duration::from_secs(32) } else { Duration::ZERO };
        sleep(Duration::from_secs(3) + beyond_grace + dice.millis(8000)).await;
        self.quiet.set(is_last && dice.below(2) == 0);
        self.hurry(Duration::from_secs(2));
        self.disturb("heal".into());
        self.network.heal_all();
        let (muster, _) = self.nodes.borrow()[0].clone().unwrap();
        let whole = muster.until(LIMIT, |state| state.view.len() == self.size()).await;
        whole.map_err(|error| format!("unavailable: {error}"))?;
        sleep(dice.millis(40 * self.latency.as_millis() as usize)).await;
        if self.scenario == Scenario::CrashInMerge {
            self.crash(NAMES[dice.below(self.size())]);
            sleep(dice.millis(4000)).await;
        } else if dice.below(2) == 0 {
            self.split(dice);
            sleep(dice.millis(8000)).await;
        }
        self.recover().await
    }

    /// Keeps appends in flight for `time`.
    fn hurry(&self, time: Duration) {
        self.busy_until.set(self.began.elapsed() + time);
    }

    /// Cuts the cluster into two sides or more. Returns a node that it has split off.
    fn split(&self, dice: &mut Dice) -> usize {
        let mut rest = NAMES[..self.size()].to_vec();
        let sizes = match self.scenario {
            // Each side has two replicas of its messages, so that one crash excuses no loss.
            Scenario::CrashInMerge => vec![2],
            Scenario::AllCutOff => vec![1; self.size() - 1],
            _ if self.size() > 2 && dice.below(3) == 0 => vec![1, 1 + dice.below(self.size() - 2)],
            _ => vec![1 + dice.below(self.size() / 2)],
        };
        for size in sizes {
            self.separate(&(0..size).map(|_| rest.remove(dice.below(rest.len()))).collect::<Vec<_>>());
        }
        NAMES.iter().position(|name| !rest.contains(name)).unwrap()
    }
}
