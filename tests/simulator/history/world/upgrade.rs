//! A rollout from release 0.2.0, with a fault while the records are being imported.

use muster_router::testing::history::record_count;

use super::*;

impl World {
    /// The rounds before the last one only add epochs to the records.
    pub(super) async fn upgrade(&self, dice: &mut Dice, is_last: bool) -> Result<(), String> {
        if is_last {
            self.release.set(Release::Current);
        }
        for node in 0..self.size() {
            self.recover().await?;
            sleep(dice.millis(2000)).await;
            self.fault(dice.below(2), node, dice).await?;
        }
        if is_last {
            self.interrupt_import(dice).await?;
        }
        sleep(dice.millis(6000)).await;
        self.recover().await
    }

    async fn interrupt_import(&self, dice: &mut Dice) -> Result<(), String> {
        let records = || self.opened.borrow().iter().rev().take(self.size()).map(record_count).sum::<u64>();
        let last = self.size() - 1;
        self.start(last).await;
        // A crash must wait until all replicas exist again. By then, the import has usually begun.
        let kind = 1 + dice.below(3);
        if kind == 1 {
            self.recover().await?;
        } else {
            sleep(dice.millis(1000)).await;
        }
        self.log(format!("{} records remain", records()));
        self.fault(kind, dice.below(self.size()), dice).await
    }
}
