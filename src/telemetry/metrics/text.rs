//! The metrics in the Prometheus text format, version 0.0.4.

use std::fmt::{self, Display, Formatter};

use super::table::{self, Kind, Label, Sample};
use super::{BUCKETS, DURATION_HELP, DURATION_NAME, Histogram, view_change_durations};
use crate::driver::Driver;
use crate::muster::Muster;
use crate::types::sort::sort_by_key;

impl Muster {
    /// Returns this scope's current metrics in the Prometheus text format.
    ///
    /// Serve it as `text/plain`. It needs no Cargo feature and no recorder. The format allows each metric's header
    /// only once, so serve each scope at a path of its own. The [operations guide](crate::guide::operations#metrics)
    /// lists the metrics.
    ///
    /// A cache's series also have the label `cache`, and a service's have `service` and `kind` (`partitions` or
    /// `actors`). No label names a group or a member.
    ///
    /// The series with the label `peer` are sampled once a second on the built-in transports and on an `Endpoint`, and
    /// end when the peer leaves. A round trip includes the time in the send queue, and up to 25 ms for which TCP and NATS
    /// peers delay an acknowledgement.
    ///
    /// When a cache is closed or the scope stops, its gauges leave the text, except for `muster_health{check="live"}`,
    /// which becomes 0. The facade cannot remove a series, so there they all become 0. If an alert fires on a low
    /// value, add `and on (scope, node) muster_health{check="live"} == 1`.
    ///
    /// # Examples
    /// ```
    /// # use muster_router::{Muster, transport::memory::Network};
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let muster = Muster::builder("rooms").transport(Network::new().node("a")).start().await?;
    /// assert!(muster.prometheus_text().contains("muster_nodes{scope=\"rooms\",node=\"a\"} 1\n"));
    /// # Ok(())
    /// # }
    /// ```
    pub fn prometheus_text(&self) -> String {
        Scrape(self.driver()).to_string()
    }
}

struct Scrape<'a>(&'a Driver);

impl Display for Scrape<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let durations = view_change_durations(self.0);
        let mut samples = table::sample(self.0, durations.count);
        // The series of a metric must be adjacent, also those of different caches.
        sort_by_key(&mut samples, |sample| sample.name);
        let mut previous = None;
        for sample @ Sample { name, help, kind, labels, .. } in &samples {
            if previous != Some(name) {
                previous = Some(name);
                let kind = match kind {
                    Kind::Counter => "counter",
                    Kind::Gauge => "gauge",
                };
                writeln!(f, "# HELP {name} {help}\n# TYPE {name} {kind}")?;
            }
            writeln!(f, "{name}{{{}}} {}", label_list(labels), sample.number())?;
        }
        write_histogram(f, &label_list(&table::scope_labels(self.0)), &durations)
    }
}

fn write_histogram(f: &mut Formatter<'_>, labels: &str, histogram: &Histogram) -> fmt::Result {
    let name = DURATION_NAME;
    let Histogram { buckets, count, sum } = histogram;
    writeln!(f, "# HELP {name} {DURATION_HELP}\n# TYPE {name} histogram")?;
    for (bound, count) in BUCKETS.iter().zip(buckets) {
        writeln!(f, "{name}_bucket{{{labels},le=\"{bound}\"}} {count}")?;
    }
    writeln!(f, "{name}_bucket{{{labels},le=\"+Inf\"}} {count}")?;
    writeln!(f, "{name}_sum{{{labels}}} {}", sum.as_secs_f64())?;
    writeln!(f, "{name}_count{{{labels}}} {count}")
}

fn label_list(labels: &[Label]) -> String {
    // These are the format's only escapes; a parser refuses any other, such as `\r`.
    let escape = |value: &str| value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
    let pairs: Vec<_> = labels.iter().map(|(name, value)| format!("{name}=\"{}\"", escape(value))).collect();
    pairs.join(",")
}
