//! The state that all clients of a [`Sockets`](super::Sockets) share. Its tasks end with the last handle or client.

use std::sync::{Arc, Weak};

use tokio::sync::watch;
use tokio::task::JoinSet;

use super::SocketOptions;
use super::admission::{Admission, Stage};
use super::error_log::ErrorLog;
use super::extension::Layers;
use super::metrics::{Metrics, Totals};
use super::state::Close;
use super::writer::Writers;
use crate::driver::ScopeState;
use crate::muster::Muster;
use crate::node::Time;

pub(super) struct Layer {
    pub(super) muster: Muster,
    pub(super) options: SocketOptions,
    pub(super) metrics: Arc<Metrics>,
    pub(super) errors: ErrorLog,
    pub(super) admission: Admission,
    #[cfg(feature = "history")]
    pub(super) dispatchers: super::history::Dispatchers,
    #[cfg(feature = "history")]
    pub(super) refusals: super::refusals::Refusals,
    #[cfg(feature = "presence")]
    pub(super) rosters: super::presence::Rosters,
    pub(super) room_budget: Arc<super::room_budget::RoomBudget>,
    pub(super) writers: Writers,
    _tasks: JoinSet<()>,
}

impl Layer {
    pub(super) fn start(muster: &Muster, options: SocketOptions) -> Arc<Self> {
        let driver = muster.driver();
        let metrics = Totals::start(driver);
        let workers = driver.runtime.metrics().num_workers().max(1);
        let writers = Writers::new(workers);
        let layer = Arc::new_cyclic(|this| {
            let mut tasks = JoinSet::new();
            tasks.spawn_on(close_with_scope(this.clone(), driver.state.subscribe()), &driver.runtime);
            for task in writers.tasks(driver, options.write_interval) {
                tasks.spawn_on(task, &driver.runtime);
            }
            Self {
                muster: muster.clone(),
                room_budget: super::room_budget::RoomBudget::new(&options),
                options,
                metrics,
                errors: ErrorLog::default(),
                admission: Admission::default(),
                #[cfg(feature = "history")]
                dispatchers: Default::default(),
                #[cfg(feature = "history")]
                refusals: Default::default(),
                #[cfg(feature = "presence")]
                rosters: Default::default(),
                writers,
                _tasks: tasks,
            }
        });
        Layers::add(driver, &layer);
        layer
    }

    /// Spawns a task that is aborted when the result is dropped.
    #[cfg(any(feature = "history", feature = "presence"))]
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> JoinSet<()> {
        let mut tasks = JoinSet::new();
        tasks.spawn_on(task, &self.muster.driver().runtime);
        tasks
    }

    pub(super) fn now(&self) -> Time {
        self.muster.driver().now()
    }
}

/// Closes all clients once the scope has stopped or is superseded, because they would receive nothing more.
async fn close_with_scope(layer: Weak<Layer>, mut scope: watch::Receiver<ScopeState>) {
    drop(scope.wait_for(|scope| scope.stopped || scope.superseded).await);
    let Some(layer) = layer.upgrade() else { return };
    layer.admission.advance(Stage::Stopping);
    for connection in layer.admission.connections() {
        connection.update(|state, _| state.close(Close::stopping()));
    }
}
