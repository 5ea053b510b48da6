//! The workloads. Clients, rooms and texts are numbered from 0, and a text's number determines its sender.

/// A prime, so that all clients take turns, and consecutive texts come from different rooms.
const SENDER_STEP: usize = 7919;

pub const ROWS: [Row; 5] = [
    Row { name: "chat", clients: 6000, room_size: 10, texts_per_second: 3000, is_stored: false },
    Row { name: "cursors", clients: 300, room_size: 20, texts_per_second: 6000, is_stored: false },
    Row { name: "stream", clients: 6000, room_size: 6000, texts_per_second: 10, is_stored: false },
    Row { name: "burst", clients: 3000, room_size: 3000, texts_per_second: 200, is_stored: false },
    Row { name: "history", clients: 6000, room_size: 10, texts_per_second: 3000, is_stored: true },
];

#[derive(Clone, Copy)]
pub struct Row {
    pub name: &'static str,
    /// A multiple of `room_size`.
    pub clients: usize,
    pub room_size: usize,
    /// The rate of all rooms together.
    pub texts_per_second: usize,
    /// True if each text is stored in two processes, and is delivered with its position.
    pub is_stored: bool,
}

impl Row {
    pub fn rooms(&self) -> usize {
        self.clients / self.room_size
    }

    pub fn room_of(&self, client: usize) -> usize {
        client / self.room_size
    }

    pub fn sender_of(&self, text: usize) -> usize {
        (text + 1) * SENDER_STEP % self.clients
    }
}
