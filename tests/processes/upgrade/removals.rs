//! The part of the upgrade test's node that removes members.

#![allow(clippy::unwrap_used, reason = "a test process")]

use muster_router::{Inbox, Muster, Removal};

use super::full_history::FullHistory;
use super::{actors, zones};

const USER: &str = "user";
const ROOM: &str = "forbidden";

/// Runs the node, with all its parts.
pub(crate) fn run() {
    let mut member = None;
    let mut full_history = FullHistory::default();
    actors::run(async |node, command| match zones::obey(node, command) {
        Some(answer) => Some(answer),
        None if command[0] == "full" => Some(full_history.obey(node, &command[1..]).await),
        None => obey(&node.muster, &mut member, command).await,
    });
}

async fn obey(muster: &Muster, member: &mut Option<Inbox>, command: &[&str]) -> Option<String> {
    match *command {
        ["member-join"] => {
            member.insert(muster.inbox()).join_all([USER, ROOM]).await.unwrap();
            Some("done".into())
        }
        ["member-state"] => {
            let inbox = member.as_ref().unwrap();
            Some(match inbox.closed_reason() {
                Some(reason) => format!("closed: {reason:?}"),
                None => format!("groups: {}", inbox.groups().len()),
            })
        }
        ["members-remove"] => Some(describe(&muster.remove_members(USER, ROOM).await.unwrap())),
        ["members-close"] => Some(describe(&muster.close_members(USER).await.unwrap())),
        _ => None,
    }
}

fn describe(removal: &Removal) -> String {
    format!("{} members, missing {:?}, outdated {:?}", removal.count, removal.missing, removal.outdated)
}
