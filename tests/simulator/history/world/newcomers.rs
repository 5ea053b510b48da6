//! New nodes that reach only each other, and form a cluster of their own before they meet the running one.

use super::*;
use crate::platform::{NEW_NAMES, check_recovery};

impl World {
    /// Lets the newcomers publish to every group, join the cluster, and leave again.
    pub(super) async fn meet_newcomers(&self, dice: &mut Dice) -> Result<(), String> {
        let used = self.opened.borrow().len() - self.size();
        let names = &NEW_NAMES[used..used + 2 + dice.below(3)];
        self.separate(names);
        let mut newcomers = Vec::new();
        for name in names {
            let builder =
                Muster::builder("sim").config(self.node_config()).transport(self.network.node(*name));
            let muster = builder.min_nodes(2).start().await.unwrap();
            let history = muster.history(self.config.clone()).await.unwrap();
            self.opened.borrow_mut().push(history.clone());
            newcomers.push((muster, history));
        }
        sleep(Duration::from_secs(2) + dice.millis(4000)).await;
        for (muster, history) in &newcomers {
            for (group, ledger) in GROUPS.iter().zip(&self.ledgers) {
                let payload = Bytes::from(format!("{}.{group}", muster.node()));
                let position = history.publish(*group, message_of(&payload)).await;
                let position = position.map_err(|error| format!("unavailable: {error}"))?;
                ledger.borrow_mut().of_newcomers.insert(payload.clone());
                ledger.borrow_mut().acknowledged.push((position, payload));
            }
        }
        self.disturb("heal".into());
        self.network.heal_all();
        let running = self.nodes.borrow().clone().into_iter().flatten();
        let all: Vec<Muster> = running.chain(newcomers.clone()).map(|(muster, _)| muster).collect();
        check_recovery(&all).await?;
        for (muster, _) in newcomers {
            self.disturb(format!("drain {}", muster.node()));
            muster.graceful_shutdown(LIMIT).await.map_err(|error| format!("drain: {error}"))?;
        }
        self.recover().await
    }
}
