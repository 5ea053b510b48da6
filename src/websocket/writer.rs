//! The tasks that write to the sockets, one for each worker of the runtime.
//!
//! A delivery wakes no task of its client. It queues the frame and adds the client to its writer's list, and the writer
//! takes all listed clients in turn.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::Notify;
use tokio::task::coop::unconstrained;
use tokio::time::timeout_at;

use super::connection::Connection;
use super::state::Batch;
use crate::driver::Driver;
use crate::node::Time;
use crate::runtime::bounded_yield::BoundedYield;
use crate::runtime::sync::Mutex;

/// The writes between two yields, about half a millisecond of work.
const WRITES_PER_TURN: usize = 64;

#[derive(Default)]
pub(super) struct Writer {
    list: Mutex<List>,
    has_work: Notify,
}

#[derive(Default)]
struct List {
    ready: Vec<Arc<Connection>>,
    /// True once the task has ended. A listed client would then keep the layer alive for good.
    is_closed: bool,
}

/// The state of a writer's task.
struct Task {
    writer: Arc<Writer>,
    driver: Arc<Driver>,
    /// The clients that wait for the end of their write interval, by the millisecond in which it ends.
    resting: BTreeMap<Time, Vec<Arc<Connection>>>,
    batch: Batch,
    writes: usize,
}

impl Writer {
    /// Adds a client that has something to write.
    pub(super) fn add(&self, connection: Arc<Connection>) {
        let mut list = self.list.lock();
        if list.is_closed {
            return;
        }
        list.ready.push(connection);
        let is_first = list.ready.len() == 1;
        drop(list);
        if is_first {
            self.has_work.notify_one();
        }
    }

    /// Returns the writer's task, which runs until it is aborted.
    pub(super) fn run(self: Arc<Self>, driver: Arc<Driver>) -> impl Future<Output = ()> {
        let task =
            Task { writer: self, driver, resting: BTreeMap::new(), batch: Batch::default(), writes: 0 };
        // The task yields by itself. A socket's `Pending` for lack of budget would mark its client as slow.
        unconstrained(task.run())
    }
}

impl Task {
    async fn run(mut self) {
        let mut turn = BoundedYield::new();
        let mut ready = Vec::new();
        loop {
            let has_work = self.writer.has_work.notified();
            match self.resting.first_key_value() {
                Some((due, _)) => drop(timeout_at(self.driver.started_at() + *due, has_work).await),
                None => has_work.await,
            }
            let now = self.driver.now();
            while let Some(rested) = self.resting.first_entry().filter(|entry| *entry.key() <= now) {
                for connection in rested.remove() {
                    self.write(connection, true, &mut turn).await;
                }
            }
            std::mem::swap(&mut ready, &mut self.writer.list.lock().ready);
            for connection in ready.drain(..) {
                self.write(connection, false, &mut turn).await;
            }
        }
    }

    async fn write(&mut self, connection: Arc<Connection>, has_rested: bool, turn: &mut BoundedYield) {
        if let Some(until) = connection.write(&mut self.batch, has_rested, self.driver.now()) {
            let millisecond = Time::from_millis(until.as_micros().div_ceil(1000) as u64);
            self.resting.entry(millisecond).or_default().push(connection);
        }
        self.writes += 1;
        if self.writes == WRITES_PER_TURN {
            self.writes = 0;
            turn.yield_now().await;
        }
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        let list =
            std::mem::replace(&mut *self.writer.list.lock(), List { ready: Vec::new(), is_closed: true });
        drop(list);
    }
}
