//! Delivers a message to the members on this node.

use std::sync::Arc;

use super::events::Event;
use super::member::Member;
use super::message::{self, Message};
use super::{Driver, nesting};
use crate::node::LocalMembers;
use crate::types::Group;

/// How many members are looked at before each of them gets its message.
const AHEAD: usize = 16;

impl Driver {
    /// Gives a message to the members of its group on this node; how many have been addressed.
    pub(crate) fn deliver_local(self: &Arc<Self>, message: &Message, except: Option<u64>) -> usize {
        self.deliver_next(message, except, &mut None)
    }

    /// The same behind another one; `last` is when that one's last delivery ended.
    pub(crate) fn deliver_next(
        self: &Arc<Self>,
        message: &Message,
        except: Option<u64>,
        last: &mut Option<std::time::Instant>,
    ) -> usize {
        let members = self.node.local_members(message.group().as_bytes());
        self.deliver_to(&members, message, except, last)
    }

    /// The same to these.
    pub(crate) fn deliver_to(
        self: &Arc<Self>,
        members: &LocalMembers<Member>,
        message: &Message,
        except: Option<u64>,
        last: &mut Option<std::time::Instant>,
    ) -> usize {
        let mut closed: Vec<Member> = Vec::new();
        let (mut accepted, mut dropped, mut addressed) = (0, 0, 0);
        nesting::inside(|| {
            for some in members.slices().flat_map(|members| members.chunks(AHEAD)) {
                some.iter().for_each(|member| member.handle.prefetch());
                for member in some.iter().filter(|member| Some(member.number) != except) {
                    addressed += 1;
                    match member.handle.give(message, last) {
                        message::Delivered::Accepted => accepted += 1,
                        message::Delivered::Dropped => dropped += 1,
                        message::Delivered::Closed => closed.push(member.handle.clone()),
                    }
                }
            }
        });
        self.stats.delivered.add(accepted);
        self.stats.dropped.add(dropped);
        for member in closed {
            self.end_member(&member);
        }
        addressed
    }

    /// Frames and calls that wait for their turn with the members here.
    pub(crate) fn backlog(&self) -> usize {
        self.crowd.len() + self.callers.len()
    }

    /// Removes a member that takes no more.
    pub(crate) fn end_member(&self, member: &Member) {
        let leave = || self.node.leave(member.group().as_bytes(), member.id().number, self.now());
        if self.registry.end(member, leave) {
            self.stats.closed_members.add(1);
            self.events
                .publish(Event::MemberEnded { member: member.id().clone(), group: member.group().clone() });
            self.pump();
        }
    }

    /// Gives up one guard of a membership; the last one leaves. Never waits, never spawns.
    pub(crate) fn release(&self, group: &Group, number: u64, generation: u64) {
        let leave = || self.node.leave(group.as_bytes(), number, self.now());
        self.registry.release(group, number, generation, leave);
        self.pump();
    }

    /// Runs the broadcasts that deliveries on this thread have queued.
    pub(crate) fn run_queued(&self) {
        nesting::run_queued();
    }
}
