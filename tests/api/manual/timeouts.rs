//! Compares the guide's table of timeouts with the defaults of the options that are public fields.

use std::time::Duration;

use muster_router::Config;
use muster_router::transport::link::LinkConfig;

const GUIDE: &str = include_str!("../../../src/guide/timeouts.md");

/// Checks the first row for `option`.
fn assert_default(option: &str, default: Duration) {
    let row = GUIDE.lines().find(|line| line.starts_with(&format!("| `{option}` |"))).unwrap();
    let cell = row.split('|').nth(2).unwrap();
    // A semicolon precedes the default of another transport.
    let documented = cell.split(';').next().unwrap().replace(' ', "");
    assert_eq!(humantime_serde::re::humantime::parse_duration(&documented), Ok(default), "{row}");
}

#[test]
fn the_table_has_the_defaults() {
    let link = LinkConfig::default();
    assert_default("suspect_after", link.suspect_after);
    assert_default("ping_interval", link.ping_interval.unwrap());
    assert_default("ping_timeout", link.ping_timeout);
    assert_default("reconnect_grace", link.reconnect_grace);
    assert_default("stall_timeout", link.stall_timeout);

    let scope = Config::default();
    assert_default("singleton_timeout", scope.singleton_timeout);
    assert_default("join_timeout", scope.join_timeout);
    assert_default("rpc_timeout", scope.rpc_timeout);
    assert_default("heartbeat_interval", scope.heartbeat_interval);
    assert_default("tombstone_ttl", scope.tombstone_ttl);

    #[cfg(feature = "history")]
    {
        let cache = muster_router::cache::CacheConfig::new("cache");
        assert_default("operation_timeout", cache.operation_timeout);
        assert_default("loss_grace", cache.loss_grace);

        let history = muster_router::history::HistoryConfig::new("history");
        assert_default("timeout", history.timeout);
        assert_default("idempotency_window", history.idempotency_window);
    }
}
