//! The chat row's readers: a queue for each connection, and a task that reads it unless it has stalled.

use std::collections::HashMap;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use futures_util::future::try_join_all;
use muster_router::{Muster, Received};
use tokio::sync::mpsc::{Sender, channel};

use crate::Res;
use crate::node::{GAPS, on_message};
use crate::rooms::{CHAT_NODES, LAYOUT, stalls};

/// The capacity of a default inbox, and so of the peers' channels.
pub const CAPACITY: usize = 1024;

/// The channels of a room's members in this process.
#[derive(Default)]
pub struct Room(Vec<Sender<Bytes>>);

impl Room {
    /// Drops the message for a member whose channel is full.
    pub fn deliver(&self, payload: Bytes) {
        self.0.iter().for_each(|member| _ = member.try_send(payload.clone()));
    }
}

pub type Rooms = HashMap<&'static str, Room>;

fn local_inboxes(me: usize) -> impl Iterator<Item = (usize, &'static Vec<usize>)> {
    LAYOUT.inboxes.iter().enumerate().skip(me).step_by(CHAT_NODES)
}

/// Starts the readers of node `me` on inboxes.
pub async fn start_inboxes(muster: &Muster, me: usize, names: &'static [String]) -> Res<()> {
    for chunk in local_inboxes(me).collect::<Vec<_>>().chunks(250) {
        let joins = chunk.iter().map(|&(index, rooms)| async move {
            let mut inbox = muster.inbox();
            inbox.join_all(rooms.iter().map(|&room| &names[room])).await?;
            tokio::spawn(async move {
                if stalls(index) {
                    std::future::pending::<()>().await;
                }
                while let Some(received) = inbox.recv().await {
                    match received {
                        Received::Message(message) => on_message(message.payload()),
                        Received::Gap(_) => _ = GAPS.fetch_add(1, Relaxed),
                    }
                }
            });
            Res::Ok(())
        });
        try_join_all(joins).await?;
    }
    Ok(())
}

/// Starts the readers of node `me` on channels, and returns the rooms that a broker's client must feed.
pub fn start_channels(me: usize, names: &'static [String]) -> &'static Rooms {
    let mut held = Rooms::new();
    for (index, rooms) in local_inboxes(me) {
        let (sender, mut receiver) = channel::<Bytes>(CAPACITY);
        rooms.iter().for_each(|&room| held.entry(&names[room]).or_default().0.push(sender.clone()));
        tokio::spawn(async move {
            if stalls(index) {
                std::future::pending::<()>().await;
            }
            while let Some(payload) = receiver.recv().await {
                on_message(&payload);
            }
        });
    }
    Box::leak(Box::new(held))
}
