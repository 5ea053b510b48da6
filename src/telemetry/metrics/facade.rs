//! Exports the metrics through the [`metrics`] facade, once a second.
//!
//! Counters are exported as increments, which keeps a series monotonic when a scope restarts within one process.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use metrics::{Key, Level, Metadata, Unit};

use super::table::{self, Kind, Label, Sample};
use super::{DURATION_HELP, DURATION_NAME, view_change_durations};
use crate::driver::Driver;
use crate::driver::extension::Extension;
use crate::muster::Muster;
use crate::runtime::sync::Mutex;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
const METADATA: Metadata<'static> = Metadata::new("muster_router", Level::INFO, None);
/// The number of view change durations that are kept between two samples.
const MAX_DURATIONS: usize = 1024;

/// The name and the labels of a series.
type Series = (&'static str, Vec<Label>);

#[derive(Default)]
pub(crate) struct Exporter {
    /// The previous sample. Locked during a sample, so that samples do not interleave.
    exported: Mutex<HashMap<Series, (Kind, u64)>>,
    /// The durations of the view changes since the previous sample.
    durations: Mutex<Vec<Duration>>,
}

impl Exporter {
    /// Samples all series and passes them to the installed recorder.
    fn export(&self, driver: &Driver) {
        let mut exported = self.exported.lock();
        let durations = std::mem::take(&mut *self.durations.lock());
        let samples = table::sample(driver, view_change_durations(driver).count);
        metrics::with_recorder(|recorder| {
            for sample @ Sample { name, help, kind, labels, value } in &samples {
                let key = key(name, labels);
                let before = exported.insert((name, labels.clone()), (*kind, *value));
                match kind {
                    Kind::Counter => {
                        recorder.describe_counter((*name).into(), None, (*help).into());
                        // A counter that fell belongs to a cache that was opened again.
                        let increment = before.and_then(|(_, before)| value.checked_sub(before));
                        recorder.register_counter(&key, &METADATA).increment(increment.unwrap_or(*value));
                    }
                    Kind::Gauge => {
                        recorder.describe_gauge((*name).into(), None, (*help).into());
                        recorder.register_gauge(&key, &METADATA).set(sample.number());
                    }
                }
            }
            // Set the gauges of a departed peer, a closed cache or a stopped scope to zero. The recorder keeps their
            // series, and the last value could keep an alert firing.
            let current: HashSet<_> = samples.iter().map(|sample| (sample.name, &sample.labels)).collect();
            exported.retain(|(name, labels), (kind, _)| {
                let is_current = current.contains(&(*name, labels));
                if !is_current && *kind == Kind::Gauge {
                    recorder.register_gauge(&key(name, labels), &METADATA).set(0.0);
                }
                is_current
            });
            recorder.describe_histogram(DURATION_NAME.into(), Some(Unit::Seconds), DURATION_HELP.into());
            let histogram =
                recorder.register_histogram(&key(DURATION_NAME, &table::scope_labels(driver)), &METADATA);
            for duration in &durations {
                histogram.record(duration.as_secs_f64());
            }
        });
    }
}

fn key(name: &'static str, labels: &[Label]) -> Key {
    let labels = labels.iter().map(|(name, value)| metrics::Label::new(*name, value.clone()));
    Key::from_parts(name, labels.collect::<Vec<_>>())
}

/// Keeps the duration of a view change for the next sample, because the caller is an `Extension` callback, which must
/// not run application code such as the recorder.
pub(super) fn queue_duration(driver: &Driver, duration: Duration) {
    let Some(exporter) = driver.extension::<Exporter>() else { return };
    let mut durations = exporter.durations.lock();
    if durations.len() < MAX_DURATIONS {
        durations.push(duration);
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

    fn close(&self, driver: &Driver) {
        // The recorder is application code, and this may run during a drop.
        drop(crate::runtime::panics::catch(|| self.export(driver)));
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
    /// increments. The recorder must be one for `metrics` 0.25; [`Muster::prometheus_text`] needs none. The
    /// [operations guide](crate::guide::operations#metrics) lists the metrics.
    pub fn export_metrics(&self) {
        export(self.driver());
    }
}
