//! The `serde` adapters that write unset options, and values which TOML or JSON cannot hold. Binary formats keep their
//! plain encoding.

use std::time::Duration;

use humantime_serde::Serde;
use serde::ser::SerializeStruct;
use serde::{Serialize, Serializer};

use super::Config;

/// Text formats leave an unset `min_nodes` out. A binary format may not be able to skip a field, so it has 0 instead.
impl Serialize for Config {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self {
            vnodes,
            shards,
            vacancy_cooldown,
            flush_interval,
            heartbeat_interval,
            singleton_timeout,
            rpc_timeout,
            join_timeout,
            tombstone_ttl,
            sweep_interval,
            max_group_len,
            max_payload_len,
            max_unacknowledged,
            dedupe_window,
            min_nodes,
            zone,
        } = self;
        let has_min_nodes = min_nodes.is_some() || !serializer.is_human_readable();
        let mut fields = serializer.serialize_struct("Config", 15 + usize::from(has_min_nodes))?;
        fields.serialize_field("vnodes", vnodes)?;
        fields.serialize_field("shards", shards)?;
        fields.serialize_field("vacancy_cooldown", &Serde::from(vacancy_cooldown))?;
        fields.serialize_field("flush_interval", &Serde::from(flush_interval))?;
        fields.serialize_field("heartbeat_interval", &Serde::from(heartbeat_interval))?;
        fields.serialize_field("singleton_timeout", &Serde::from(singleton_timeout))?;
        fields.serialize_field("rpc_timeout", &Serde::from(rpc_timeout))?;
        fields.serialize_field("join_timeout", &Serde::from(join_timeout))?;
        fields.serialize_field("tombstone_ttl", &Serde::from(tombstone_ttl))?;
        fields.serialize_field("sweep_interval", &Serde::from(sweep_interval))?;
        fields.serialize_field("max_group_len", max_group_len)?;
        fields.serialize_field("max_payload_len", max_payload_len)?;
        fields.serialize_field("max_unacknowledged", max_unacknowledged)?;
        fields.serialize_field("dedupe_window", dedupe_window)?;
        if has_min_nodes {
            fields.serialize_field("min_nodes", &min_nodes.unwrap_or(0))?;
        }
        fields.serialize_field("zone", zone)?;
        fields.end()
    }
}

/// Serializes a count or size without an upper limit. A value that a float cannot hold exactly, such as `usize::MAX`
/// for "unlimited", becomes a string of digits: TOML's integers are signed, and many JSON tools round.
pub(crate) fn unbounded<S: Serializer>(value: &usize, serializer: S) -> Result<S::Ok, S::Error> {
    if serializer.is_human_readable() && *value as u64 > 1 << f64::MANTISSA_DIGITS {
        return serializer.collect_str(value);
    }
    value.serialize(serializer)
}

/// Serializes an optional duration whose default is not `None`, and writes `None` as `"none"` in text formats. TOML
/// would leave a `None` out, so it would read back as the default.
pub(crate) fn duration_or_none<S: Serializer>(
    value: &Option<Duration>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    match value {
        None if serializer.is_human_readable() => serializer.serialize_some("none"),
        _ => super::input::optional_duration::serialize(value, serializer),
    }
}
