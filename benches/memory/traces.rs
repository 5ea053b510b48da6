//! Request traces for hit rates. They scale with the cache's capacity and are the same in every run.

/// The names of the traces, in the order of [`traces`].
pub(crate) const NAMES: [&str; 2] = ["Zipf", "scan-heavy"];

/// A sequence of requested keys. The first third warms the cache and is not counted.
pub(crate) struct Trace(Vec<u64>);

/// Returns two traces for a cache of about `capacity` entries:
/// * Zipf with exponent 0.99 over ten times as many keys.
/// * The same, but half of the requests belong to scans of `capacity` keys that are never requested again.
pub(crate) fn traces(capacity: usize) -> [Trace; 2] {
    let mut total = 0.0;
    let weigh = |rank: usize| {
        total += (rank as f64).powf(-0.99);
        total
    };
    let cumulative: Vec<f64> = (1..=10 * capacity).map(weigh).collect();
    let zipf = |request: usize| {
        let random = xxhash_rust::xxh3::xxh3_64(&(request as u64).to_le_bytes());
        let point = random as f64 / u64::MAX as f64 * total;
        cumulative.partition_point(|sum| *sum < point) as u64
    };
    let scans = |request: usize| match request / capacity % 2 {
        0 => zipf(request),
        _ => (10 * capacity + request) as u64,
    };
    [Trace((0..18 * capacity).map(zipf).collect()), Trace((0..18 * capacity).map(scans).collect())]
}

impl Trace {
    /// Returns the percentage of hits. `request` looks a key up, inserts it after a miss, and reports a hit.
    pub(crate) fn hit_rate(&self, mut request: impl FnMut(u64) -> bool) -> f64 {
        let warm_up = self.0.len() / 3;
        let hits = self.0.iter().enumerate().filter(|(at, key)| request(**key) && *at >= warm_up).count();
        100.0 * hits as f64 / (self.0.len() - warm_up) as f64
    }
}
