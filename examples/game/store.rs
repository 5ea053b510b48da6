//! A stand-in for a slow database that checks fencing tokens.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::sleep;

use super::rooms::World;

/// The duration of a load or a save.
const LATENCY: Duration = Duration::from_millis(100);
/// The duration for a room whose name begins with `huge`.
const HUGE_LATENCY: Duration = Duration::from_secs(3);

#[derive(Default)]
struct Row {
    /// The highest token that has been used for the room.
    token: u64,
    world: World,
}

/// A connection to the database.
#[derive(Clone, Default)]
pub(crate) struct Store {
    rows: Arc<Mutex<HashMap<String, Row>>>,
    is_refused: bool,
}

impl Store {
    /// Returns a connection on which every operation fails.
    pub(crate) fn with_wrong_password(&self) -> Self {
        Self { rows: self.rows.clone(), is_refused: true }
    }

    pub(crate) async fn load(&self, room: &str, token: u64) -> Result<World, String> {
        self.access(room, token, |world| world.clone()).await
    }

    pub(crate) async fn save(&self, room: &str, token: u64, world: &World) -> Result<(), String> {
        self.access(room, token, |saved| saved.clone_from(world)).await
    }

    /// Applies `act` to a room's row, unless a higher fencing token has been used for the room.
    async fn access<T>(
        &self,
        room: &str,
        token: u64,
        act: impl FnOnce(&mut World) -> T,
    ) -> Result<T, String> {
        if self.is_refused {
            return Err("wrong password".into());
        }
        sleep(if room.starts_with("huge") { HUGE_LATENCY } else { LATENCY }).await;
        let mut rows = self.rows.lock();
        let row = rows.entry(room.into()).or_default();
        if token < row.token {
            return Err("a later owner has the room".into());
        }
        row.token = token;
        Ok(act(&mut row.world))
    }
}
