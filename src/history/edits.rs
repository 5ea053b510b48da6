//! Edits: removing a message and clearing a group. Each is followed by a notice, which makes the nodes with subscribers
//! of the group drop their buffered messages.
//!
//! Invariant: a task, not the caller, makes the call and the broadcast. A cancelled call therefore never leaves
//! an edit without its notice.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::timeout;

use super::notice::{Notice, broadcast};
use super::shared::Shared;
use super::{HistoryError, follower};
use crate::cache::logs::{Action, Edit};
use crate::cache::{Applied, CacheError};
use crate::types::Group;

/// How long the caller waits for the other nodes to receive the notice.
const NOTICE_WAIT: Duration = Duration::from_secs(1);

/// Executes `edit` on the group's log and broadcasts its notice. Returns `true` if the edit has found its messages.
pub(super) async fn apply(shared: &Arc<Shared>, group: Group, edit: Edit) -> Result<bool, HistoryError> {
    if shared.driver.is_stopped() {
        return Err(CacheError::Stopped.into());
    }
    if shared.driver.node.with_published(|published| published.superseded) {
        return Err(HistoryError::Superseded);
    }
    let (reply, result) = oneshot::channel();
    // The task holds `running`, so `ended` completes when the task has sent the notice.
    let (running, ended) = oneshot::channel::<()>();
    // A buffer may hold the message at the caller's offset even if the log does not.
    let former = if let Edit::Remove(mark) = edit { mark.offset } else { 0 };
    let driver = &shared.driver;
    let shared = shared.clone();
    driver.tasks.spawn_untracked(async move {
        let _running = running;
        let result = shared.call::<u64>(&group, Action::Edit(edit)).await;
        let notice = match &result {
            Ok(through) => Some(Notice::Edited { through: former.max(*through) }),
            Err(error) if error.applied() != Applied::No => Some(Notice::Check),
            Err(_) => None,
        };
        // This node's buffer of the group is told directly, because the broadcast may reach it only after the caller
        // has continued.
        if let Some(notice) = &notice {
            follower::notify(&shared, &group, notice.clone());
        }
        drop(reply.send(result));
        if let Some(notice) = notice
            && !shared.driver.is_stopped()
        {
            // If this fails, the subscribers find the edit when their node next compares its buffer with the log.
            let sent = shared.driver.broadcast(broadcast(&shared.notice_group(&group), &notice.encode()));
            drop(timeout(shared.config.timeout, sent).await);
        }
    });
    let through = result.await.map_err(|_| CacheError::Interrupted)??;
    drop(timeout(NOTICE_WAIT, ended).await);
    Ok(through > 0)
}
