//! Exports a scope's counters through the [`metrics`] facade.
//!
//! A task samples the counters once a second, so a broadcast pays nothing for metrics. Counters are exported as
//! increments, which keeps a series monotonic when a scope restarts within one process. Every series has the labels
//! `scope` and `node`; the other labels have a fixed set of values or name a cache.

mod table;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use metrics::{Key, Label, Level, Metadata, Unit};

use self::table::{Kind, Sample};
use crate::driver::Driver;
use crate::driver::extension::Extension;
use crate::muster::Muster;
use crate::node::Status;
use crate::sync::Mutex;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
const METADATA: Metadata<'static> = Metadata::new("muster_router", Level::INFO, None);
const VIEW_CHANGE_DURATION: &str = "muster_view_change_duration_seconds";
/// The number of view change durations that are kept between two samples.
const MAX_DURATIONS: usize = 1024;

#[derive(Default)]
pub(crate) struct Exporter {
    /// The last exported value of each counter. Locked during a sample, so that samples do not interleave.
    exported: Mutex<HashMap<(&'static str, Vec<Label>), u64>>,
    views: Mutex<ViewChanges>,
}

/// A view change lasts from leaving `Ready` until being `Ready` again.
#[derive(Default)]
struct ViewChanges {
    /// When the current change began, or `None` while the node is ready or has never been.
    since: Option<Duration>,
    /// The hash of the last ready view.
    ready_in: Option<crate::view::ViewHash>,
    count: u64,
    durations: Vec<Duration>,
}

impl Exporter {
    fn export(&self, driver: &Driver) {
        let mut exported = self.exported.lock();
        let (count, durations) = {
            let mut views = self.views.lock();
            (views.count, std::mem::take(&mut views.durations))
        };
        let common = [
            Label::new("scope", driver.scope.clone()),
            Label::new("node", driver.node.me().node.to_string()),
        ];
        let samples = table::sample(driver, count);
        metrics::with_recorder(|recorder| {
            for Sample { name, help, kind, labels, value } in samples {
                let key = Key::from_parts(name, common.iter().chain(&labels).cloned().collect::<Vec<_>>());
                match kind {
                    Kind::Counter => {
                        recorder.describe_counter(name.into(), None, help.into());
                        let before = exported.insert((name, labels), value).unwrap_or(0);
                        // A counter that fell belongs to a cache that was opened again.
                        let increment = value.checked_sub(before).unwrap_or(value);
                        recorder.register_counter(&key, &METADATA).increment(increment);
                    }
                    Kind::Gauge => {
                        recorder.describe_gauge(name.into(), None, help.into());
                        // The series outlives the scope, and must not keep its last value.
                        let value = if driver.is_stopped() { 0 } else { value };
                        recorder.register_gauge(&key, &METADATA).set(value as f64);
                    }
                }
            }
            let help = "Time from leaving Ready until being Ready again.";
            recorder.describe_histogram(VIEW_CHANGE_DURATION.into(), Some(Unit::Seconds), help.into());
            let key = Key::from_parts(VIEW_CHANGE_DURATION, common.to_vec());
            let histogram = recorder.register_histogram(&key, &METADATA);
            durations.iter().for_each(|duration| histogram.record(duration.as_secs_f64()));
        });
    }
}

impl Extension for Exporter {
    fn start(&self, driver: &Arc<Driver>) {
        driver.spawn_lasting("metrics", |driver| async move {
            loop {
                export(&driver);
                tokio::time::sleep(SAMPLE_INTERVAL).await;
            }
        });
    }

    fn view_changed(&self, driver: &Driver) {
        let mut views = self.views.lock();
        let (status, hash) = driver.node.with_published(|published| (published.status, published.hash));
        let (now, started) = (driver.now(), views.ready_in.is_some());
        if status != Status::Ready {
            views.since = views.since.or(started.then_some(now));
        } else if views.ready_in.replace(hash) != Some(hash) && started || views.since.is_some() {
            let duration = now.saturating_sub(views.since.take().unwrap_or(now));
            views.count += 1;
            if views.durations.len() < MAX_DURATIONS {
                views.durations.push(duration);
            }
        }
    }

    fn close(&self, driver: &Driver) {
        // The recorder is application code, and this may run during a drop.
        drop(crate::panics::catch(|| self.export(driver)));
    }
}

fn export(driver: &Driver) {
    if let Some(exporter) = driver.extension::<Exporter>() {
        exporter.export(driver);
    }
}

impl Muster {
    /// Exports this scope's metrics to the [`metrics`] recorder now.
    ///
    /// The scope does this by itself once a second, and when it stops. Call it before you render a scrape to
    /// get current values. Install the recorder before you start the scope, or the counters miss their first
    /// increments. The [operations guide](crate::guide::operations) lists the metrics.
    pub fn export_metrics(&self) {
        export(self.driver());
    }
}
