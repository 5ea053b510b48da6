//! A scope's metrics: as Prometheus text, and through the `metrics` facade.
//!
//! Both sample the scope's counters, so a broadcast pays nothing for metrics. Every series has the labels `scope` and
//! `node`; the other labels have a fixed set of values or name a cache, a service, a zone or a peer.

#[cfg(feature = "metrics")]
pub(crate) mod facade;
mod table;
mod text;

use std::time::Duration;

use crate::driver::Driver;
use crate::driver::extension::Extension;
use crate::node::Status;
use crate::runtime::sync::Mutex;
use crate::view::ViewHash;

const DURATION_NAME: &str = "muster_view_change_duration_seconds";
const DURATION_HELP: &str = "Time from leaving Ready until being Ready again.";
/// The upper bounds of the histogram's buckets, in seconds.
const BUCKETS: [f64; 10] = [0.005, 0.025, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 15.0, 60.0];

/// Times the changes of the cluster's membership view. A change lasts from when this node leaves the status `Ready`
/// until it is `Ready` again.
#[derive(Default)]
pub(crate) struct ViewChanges(Mutex<Timing>);

#[derive(Default)]
struct Timing {
    /// When the current change began, or `None` while the node is ready or has never been.
    since: Option<Duration>,
    /// The hash of the last ready view.
    ready_in: Option<ViewHash>,
    durations: Histogram,
}

#[derive(Clone, Copy, Default)]
struct Histogram {
    /// The number of durations up to each bound of [`BUCKETS`].
    buckets: [u64; BUCKETS.len()],
    count: u64,
    sum: Duration,
}

impl Histogram {
    fn record(&mut self, duration: Duration) {
        for (count, bound) in self.buckets.iter_mut().zip(BUCKETS) {
            if duration.as_secs_f64() <= bound {
                *count += 1;
            }
        }
        self.count += 1;
        self.sum = self.sum.saturating_add(duration);
    }
}

impl Extension for ViewChanges {
    fn view_changed(&self, driver: &Driver) {
        let mut timing = self.0.lock();
        let (status, hash) = driver.node.with_published(|published| (published.status, published.hash));
        let now = driver.now();
        let was_ever_ready = timing.ready_in.is_some();
        if status != Status::Ready {
            if was_ever_ready {
                timing.since.get_or_insert(now);
            }
            return;
        }
        // A change can also lead straight from one ready view to the next, and then takes no time.
        let is_new_view = was_ever_ready && timing.ready_in != Some(hash);
        timing.ready_in = Some(hash);
        if is_new_view || timing.since.is_some() {
            let duration = now.saturating_sub(timing.since.take().unwrap_or(now));
            timing.durations.record(duration);
            #[cfg(feature = "metrics")]
            facade::queue_duration(driver, duration);
        }
    }
}

fn view_change_durations(driver: &Driver) -> Histogram {
    driver.extension::<ViewChanges>().map(|changes| changes.0.lock().durations).unwrap_or_default()
}
