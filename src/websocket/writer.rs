//! The tasks that write to the sockets, one for each worker of the runtime.
//!
//! A delivery wakes no task of its client. It queues the frame and adds the client to a writer's list, and the writer
//! takes all listed clients in one *round*. The first writer does all the work for as long as it keeps up, because a
//! second one would wake a second thread for each broadcast.
//!
//! A quiet client is written to at once, and a busy one [rests](super::rests) between its writes.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::task::coop::unconstrained;
use tokio::time::timeout_at;

use super::connection::Connection;
use super::rests::Rests;
use super::state::{Batch, Listed};
use crate::driver::Driver;
use crate::driver::member::SocketMember;
use crate::node::Time;
use crate::runtime::bounded_yield::BoundedYield;
use crate::runtime::sync::Mutex;

/// The writes between two yields, about a millisecond of work.
const WRITES_PER_TURN: usize = 128;
/// The clients that are prefetched together, and share one reading of the clock.
const RUN: usize = 16;
/// The length of a list from which clients go to the next writer, about 10 ms of work.
const FULL_LIST: usize = 1024;

/// The writers of a node. Never empty.
pub(super) struct Writers(Box<[Arc<Writer>]>);

#[derive(Default)]
struct Writer {
    list: Mutex<List>,
    /// The length of the list, for threads that only choose a writer.
    listed: AtomicUsize,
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
    rests: Rests<Arc<Connection>>,
    batch: Batch,
    /// The writes since the last yield.
    writes: usize,
}

impl Writers {
    pub(super) fn new(count: usize) -> Self {
        Self((0..count.max(1)).map(|_| Arc::default()).collect())
    }

    /// Adds a client that has something to write to the first list that is not full, or else to the shortest.
    pub(super) fn add(&self, connection: Arc<Connection>) {
        let with_space = self.0.iter().find(|writer| writer.listed() < FULL_LIST);
        if let Some(writer) = with_space.or_else(|| self.0.iter().min_by_key(|writer| writer.listed())) {
            writer.add(connection);
        }
    }

    /// Returns the writers' tasks, which run until they are aborted.
    pub(super) fn tasks(
        &self,
        driver: &Arc<Driver>,
        write_interval: Duration,
    ) -> Vec<impl Future<Output = ()> + use<>> {
        let mut tasks = Vec::new();
        for writer in &self.0 {
            let task = Task {
                writer: writer.clone(),
                driver: driver.clone(),
                rests: Rests::new(write_interval),
                batch: Batch::default(),
                writes: 0,
            };
            // The task yields by itself. A socket's `Pending` for lack of budget would mark its client as slow.
            tasks.push(unconstrained(task.run()));
        }
        tasks
    }
}

impl Writer {
    fn listed(&self) -> usize {
        self.listed.load(Ordering::Relaxed)
    }

    fn add(&self, connection: Arc<Connection>) {
        let mut list = self.list.lock();
        if list.is_closed {
            return;
        }
        list.ready.push(connection);
        let listed = list.ready.len();
        self.listed.store(listed, Ordering::Relaxed);
        drop(list);
        if listed == 1 {
            self.has_work.notify_one();
        }
    }

    /// Exchanges the list for `empty`.
    fn take_list(&self, empty: &mut Vec<Arc<Connection>>) {
        let mut list = self.list.lock();
        std::mem::swap(empty, &mut list.ready);
        self.listed.store(0, Ordering::Relaxed);
    }
}

impl Task {
    async fn run(mut self) {
        let mut turn = BoundedYield::new();
        let mut ready = Vec::new();
        let mut last_start = Time::ZERO;
        loop {
            let was_listed_in_last_round = self.writer.listed() > 0;
            if !was_listed_in_last_round {
                // The wait is a yield too.
                self.writes = 0;
            }
            self.wait().await;
            let start = self.driver.now();
            while let Some(mut rested) = self.rests.take_rested(start) {
                self.write_all(&mut rested, Listed::AfterRest, &mut turn).await;
            }
            // A client that has got a frame in the very round in which it was written to is busy, however long that was.
            let listed = Listed::Since(if was_listed_in_last_round { last_start } else { start });
            self.writer.take_list(&mut ready);
            self.write_all(&mut ready, listed, &mut turn).await;
            self.rests.handle_round(start..self.driver.now());
            last_start = start;
        }
    }

    /// Waits until a client is listed, or has rested.
    async fn wait(&self) {
        let has_work = self.writer.has_work.notified();
        match self.rests.next_end() {
            Some(end) => drop(timeout_at(self.driver.started_at() + end, has_work).await),
            None => has_work.await,
        }
    }

    /// Writes to all `clients`, and leaves that list empty.
    async fn write_all(
        &mut self,
        clients: &mut Vec<Arc<Connection>>,
        listed: Listed,
        turn: &mut BoundedYield,
    ) {
        let mut clients = clients.drain(..);
        while clients.len() > 0 {
            let count = clients.len().min(RUN);
            for connection in clients.as_slice().iter().take(count) {
                connection.prefetch();
            }
            let now = self.driver.now();
            for connection in clients.by_ref().take(count) {
                if let Some(until) = connection.write(&mut self.batch, listed, now) {
                    self.rests.add(connection, until);
                }
            }
            self.writes += count;
            if self.writes >= WRITES_PER_TURN {
                self.writes = 0;
                turn.yield_now().await;
            }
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
