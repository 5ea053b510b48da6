//! Writes on both sides of the cut, and looks for the acknowledged messages afterwards.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::try_join_all;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::{User, count_lost, say, wait_for};
use crate::check::client;
use crate::server::Failure;

/// The most messages of one side in one room. Those of both must fit in the backlog that a new user gets.
const MESSAGES: u32 = 20;

/// The messages that were acknowledged on the two sides of a network cut.
pub(super) struct Sides {
    /// Each room with its acknowledged messages.
    rooms: Vec<(String, Mutex<Vec<Arc<str>>>)>,
    /// True once the majority has acknowledged a message.
    has_majority_written: AtomicBool,
}

impl Sides {
    /// Names three rooms per node, so that the cut-off node is the primary of some.
    pub(super) fn new(nodes: usize) -> Self {
        let rooms = (0..3 * nodes).map(|number| (format!("split-{number}"), Mutex::default())).collect();
        Self { rooms, has_majority_written: AtomicBool::new(false) }
    }

    pub(super) fn has_majority_written(&self) -> bool {
        self.has_majority_written.load(Ordering::Relaxed)
    }

    /// Writes to every room through both `nodes`, for the length of the cut. The first is in the majority.
    pub(super) async fn write(&self, nodes: [SocketAddr; 2], cut: Duration) -> Result<(), Failure> {
        let end = Instant::now() + cut;
        let sender = async |side: usize, room: usize| {
            let (room, acknowledged) = &self.rooms[room];
            let mut connection = client::connect(nodes[side]).await?;
            let user = format!("side-{side}");
            for number in (0..MESSAGES).take_while(|_| Instant::now() < end) {
                let id: Arc<str> = format!("{user}-{number}").into();
                if say(&mut connection, &user, room, &id).await?.is_ok() {
                    acknowledged.lock().push(id);
                    self.has_majority_written.fetch_or(side == 0, Ordering::Relaxed);
                }
                sleep(cut / MESSAGES).await;
            }
            Ok(())
        };
        try_join_all((0..self.rooms.len()).flat_map(|room| [sender(0, room), sender(1, room)]))
            .await
            .map(drop)
    }

    /// Returns the number of acknowledged messages that a new user on `node` does not get.
    pub(super) async fn count_lost(&self, node: SocketAddr, violations: &mut Vec<String>) -> usize {
        let reader = |(room, _): &(String, _)| User::start("reader".into(), room, vec![node]);
        let readers: Vec<User> = self.rooms.iter().map(reader).collect();
        let rooms = || self.rooms.iter().zip(&readers);
        let lost =
            || rooms().map(|((_, sent), reader)| count_lost(reader, sent.lock().iter())).sum::<usize>();
        wait_for(|| lost() == 0).await;
        for ((room, _), reader) in rooms() {
            let shown = &reader.screen.lock().messages;
            if shown.iter().collect::<HashSet<_>>().len() < shown.len() {
                violations.push(format!("{room} shows a message twice: {shown:?}"));
            }
        }
        let lost = lost();
        if lost > 0 {
            violations.push(format!("{lost} messages acknowledged during the cut are gone"));
        }
        lost
    }
}
