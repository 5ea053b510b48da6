//! The partitioned services of the upgrade test's node.
//!
//! A partition's state is a log of words. Each acquire appends `@inherited:label:token`, and each call its payload.
//! The log thus holds the partition's whole past, as far as the hand-overs have preserved it.

#![allow(clippy::unwrap_used, clippy::panic, reason = "a test process")]

use bytes::Bytes;
use muster_router::Muster;
use muster_router::cache::{PartitionId, Term};
use muster_router::owners::{Acquired, Call, Inherited, Service, ServiceConfig, Serving};

use super::node::WATCHDOG;

/// The name of a service lists the nodes that serve it. A node that does not serve it asks the others for the owner:
/// the first node to be upgraded asks old nodes about `b+c`, and the last asks new nodes about `a+b`.
pub(crate) const SERVICES: [&str; 3] = ["a+b+c", "a+b", "b+c"];
/// With these names, the ring gives each serving node at least one. The checks wait for that.
pub(crate) const PARTITIONS: u64 = 8;
/// Precedes the log in the released states of the first service, so that these travel in two chunks.
pub(crate) const PADDING_BYTES: usize = 600 << 10;

struct Logs {
    label: String,
    padding: Vec<u8>,
}

impl Service for Logs {
    type Partition = String;

    async fn acquire(&self, acquired: Acquired) -> String {
        let (inherited, log) = match &acquired.state {
            Inherited::First => ("first", ""),
            Inherited::HandedOver(state) => match state.strip_prefix(self.padding.as_slice()) {
                Some(log) => ("handed-over", str::from_utf8(log).unwrap()),
                None => ("damaged", ""),
            },
            Inherited::Lost => ("lost", ""),
            Inherited::Partial(_) => ("partial", ""),
        };
        format!("{log} @{inherited}:{}:{}", self.label, acquired.token)
    }

    /// Appends the payload and describes the call. An empty payload reads the log.
    async fn handle(&self, log: &mut String, call: Call) -> Bytes {
        let payload = str::from_utf8(&call.payload).unwrap();
        if payload.is_empty() {
            return log.clone().into();
        }
        log.push(' ');
        log.push_str(payload);
        format!("{} {} {payload}", call.from, call.key).into()
    }

    async fn release(&self, log: String) -> Bytes {
        [self.padding.as_slice(), log.as_bytes()].concat().into()
    }
}

/// Returns a configuration whose timeouts do not turn a stalled machine into a takeover.
pub(crate) fn tolerant_config(service: &str) -> ServiceConfig {
    ServiceConfig::new(service)
        .partitions(PARTITIONS as u32)
        .hook_timeout(WATCHDOG)
        .takeover_delay(WATCHDOG)
        .minority_grace(WATCHDOG)
}

pub(crate) fn serve(muster: &Muster, label: &str, service: &str) -> Serving {
    let padding_bytes = if service == SERVICES[0] { PADDING_BYTES } else { 0 };
    let logs = Logs { label: label.into(), padding: vec![b'.'; padding_bytes] };
    muster.serve_partitions(tolerant_config(service), logs).unwrap()
}

/// Appends `word` to the partition's log. A planned change fails no call, so there is no second attempt.
pub(crate) async fn append(muster: &Muster, service: &str, partition: u64, word: &str) {
    let key = key_of(partition);
    let expected = format!("{} {key} {word}", muster.node());
    let reply = muster.call_owner(service, key, word.to_owned(), WATCHDOG).await.unwrap();
    assert_eq!(reply, expected, "the reply of service {service}");
}

pub(crate) async fn read(muster: &Muster, service: &str, partition: u64) -> String {
    let log = muster.call_owner(service, key_of(partition), "", WATCHDOG).await.unwrap();
    String::from_utf8(log.into()).unwrap()
}

pub(crate) fn key_of(partition: u64) -> Term {
    let mut keys = (0..i64::MAX).map(Term::from);
    keys.find(|key| u64::from(PartitionId::of(key, PARTITIONS as u32).get()) == partition).unwrap()
}
