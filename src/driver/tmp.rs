use super::{Driver, session::Session};
use crate::node::relay::Features;
use crate::wire::capabilities::{Capabilities, Capability};
use std::sync::Arc;
pub(super) fn announce(driver: &Arc<Driver>, session: &Arc<Session>, learned: Capabilities) {
    let peer = &session.peer;
    tracing::debug!(%peer, capabilities = ?learned, "learned the peer's capabilities");
    let features = Features {
        selective_acks: learned.has(Capability::SelectiveAcks),
        annotated_batches: learned.has(Capability::AnnotatedBatches),
        gap_reports: learned.has(Capability::GapReports),
        keeps_order: learned.has(Capability::KeepsOrder),
        group_lists: learned.has(Capability::GroupLists),
        repeated_digests: learned.has(Capability::RepeatedDigests),
    };
    driver.update(|node, wire| node.handle_features(peer, features, wire));
    driver.gaps.update(driver, |gaps, now| {
        gaps.handle_capabilities(peer, learned.has(Capability::GapReports), now);
        if learned.has(Capability::NumberedGaps) {
            gaps.enable_numbers(peer);
        }
    });
    driver.majority.refresh(driver);
    session.schedule_departures();
    for extension in driver.extensions() {
        extension.capabilities_learned(driver, session, learned);
    }
    // A broadcast to several groups waits until the capabilities of all peers are known.
    driver.pulse.notify_waiters();
}
