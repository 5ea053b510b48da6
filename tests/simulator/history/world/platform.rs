//! Rollouts under new names that overlap with a crash, or with a node whose dials are refused.

use super::*;
use crate::platform::{NEW_NAMES, Step, check_recovery, schedule, until_started};

impl World {
    pub(super) async fn replace_nodes(&self, dice: &mut Dice) -> Result<(), String> {
        let mut refused = None;
        for step in schedule(self.size(), |bound| dice.below(bound)) {
            self.disturb(format!("{step:?}"));
            match step {
                Step::Crash(node) => self.crash(self.name(node)),
                Step::Drain(node) => self.drain(node).await?,
                Step::Replace(node) => {
                    let name = NEW_NAMES[self.opened.borrow().len() - self.size()];
                    self.names.borrow_mut()[node] = name;
                    self.network.refuse_between(&[name], refused.as_slice());
                    until_started(&self.start(node).await).await?;
                }
                Step::Refuse(node) => {
                    refused = Some(self.name(node));
                    self.may_move.set(true);
                    let mut others = self.names.borrow().clone();
                    others.remove(node);
                    self.network.refuse_between(refused.as_slice(), &others);
                }
            }
            sleep(dice.millis(3000)).await;
        }
        self.network.heal_all();
        let nodes: Vec<Muster> =
            self.nodes.borrow().iter().flatten().map(|(muster, _)| muster.clone()).collect();
        check_recovery(&nodes).await?;
        self.recover().await
    }
}
