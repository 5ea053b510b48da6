//! The delivery of one broadcast to several groups.
//!
//! Each group gets a job in its own queue, so the broadcast stays in order with each group's other messages. The jobs
//! share a [`Joint`]: a member gets the message from the first job that reaches it, and the last job to end
//! acknowledges the broadcast.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;

use super::Message;
use crate::node::{Node, group_list};
use crate::runtime::sync::Mutex;
use crate::types::BroadcastId;

/// The state that the jobs of one broadcast to several groups share.
pub(super) struct Joint {
    /// The numbers of the members that have had the message. Only a running job locks it.
    pub(super) reached: Mutex<BTreeSet<u64>>,
    pub(super) jobs: usize,
    unfinished: AtomicUsize,
}

impl Joint {
    /// Returns a message for each group that `headers` lists and that has members on `node`, and the state that their
    /// jobs share.
    pub(super) fn split<M: Clone>(
        node: &Node<M>,
        id: &BroadcastId,
        payload: &Bytes,
        headers: &[(String, Bytes)],
    ) -> (Vec<Message>, Arc<Self>) {
        let (groups, headers) = group_list::split(headers);
        let held = groups.filter(|group| node.holds(group.as_bytes()));
        let mut messages: Vec<_> =
            held.map(|group| Message::new(group, payload.clone(), id.clone(), headers.to_vec())).collect();
        if messages.len() > 1 {
            for message in &mut messages {
                message.set_joint();
            }
        }
        let jobs = messages.len();
        let unfinished = AtomicUsize::new(jobs);
        (messages, Arc::new(Self { reached: Mutex::default(), jobs, unfinished }))
    }

    /// Ends one job. Returns `true` if it was the last.
    pub(super) fn finish(&self) -> bool {
        self.unfinished.fetch_sub(1, Ordering::AcqRel) == 1
    }
}

impl fmt::Debug for Joint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Joint").field("unfinished", &self.unfinished).finish_non_exhaustive()
    }
}
