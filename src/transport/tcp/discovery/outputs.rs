//! The outputs of the address book that the driver has not taken yet.

use std::collections::VecDeque;

use super::{Action, Time};

/// The pending actions, the next timeout, and whether the list of members must be read again.
#[derive(Debug)]
pub(super) struct Outputs {
    actions: VecDeque<Action>,
    members_changed: bool,
    timeout: Option<Time>,
}

impl Outputs {
    /// Creates outputs whose timeout is due at once, because the first timeout starts discovery.
    pub(super) fn new() -> Self {
        Self { actions: VecDeque::new(), members_changed: false, timeout: Some(Time::ZERO) }
    }

    pub(super) fn timeout(&self) -> Option<Time> {
        self.timeout
    }

    pub(super) fn push(&mut self, action: Action) {
        self.actions.push_back(action);
    }

    pub(super) fn pop(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    /// Records the end of a planning pass: its next timeout, and that the members may have changed.
    pub(super) fn finish_planning(&mut self, timeout: Option<Time>) {
        self.timeout = timeout;
        self.members_changed = true;
    }

    pub(super) fn take_members_changed(&mut self) -> bool {
        std::mem::take(&mut self.members_changed)
    }
}
