//! Measures the memory of presence entries under a counting allocator. The `memory` benchmark prints the
//! figures, and `tests/footprint/presence.rs` asserts the bound.

use std::time::Duration;

use allocation_counter::measure;
use muster_router::transport::memory::Network;
use muster_router::{Group, Muster};

const KEY_BYTES: usize = 16;
const META: [u8; 32] = [7; 32];

/// Returns the bytes that a node retains per entry beyond its key and metadata, for `entries` entries in
/// groups of `per_group`. The node also watches every group and is its directory. The guards are included.
pub(crate) fn bytes_per_entry(entries: usize, per_group: usize) -> f64 {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    let muster = runtime.block_on(async {
        let muster = Muster::builder("bench").transport(Network::new().node("a")).start().await.unwrap();
        muster.presence("first use").count().await.unwrap();
        muster
    });
    let mut kept = None;
    let info = measure(|| {
        runtime.block_on(async {
            let (mut guards, mut watchers) = (Vec::with_capacity(entries), Vec::new());
            for first in (0..entries).step_by(per_group) {
                let group = Group::from(format!("room:{first:010}"));
                for user in first..entries.min(first + per_group) {
                    guards.push(
                        muster.track(group.clone(), format!("{user:0KEY_BYTES$}"), META).await.unwrap(),
                    );
                }
                watchers.push(muster.presence(group).watch().await.unwrap());
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
            kept = Some((guards, watchers));
        });
    });
    info.bytes_current as f64 / entries as f64 - (KEY_BYTES + META.len()) as f64
}
