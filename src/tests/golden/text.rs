//! The JSON of options, which configuration files hold, and of the results that a probe or an HTTP client reads.

use std::fmt::Debug;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;

use super::{check, peer};
use crate::driver::readiness::Reason;
use crate::transport::link::LinkConfig;

/// Checks a configuration that differs from the default in `option`. The others are left out, because a later release
/// may add some.
fn check_option<T>(section: &str, option: &str, config: T)
where
    T: Debug + PartialEq + Serialize + DeserializeOwned,
{
    let encode = |config: &T| {
        let options = serde_json::to_value(config).unwrap();
        json!({ option: options[option] }).to_string().into()
    };
    check(section, &[config], encode, |text| serde_json::from_slice(text).unwrap());
}

/// Checks values that the library only writes.
fn check_output(section: &str, samples: &[impl Serialize]) {
    let texts: Vec<String> = samples.iter().map(|sample| serde_json::to_string(sample).unwrap()).collect();
    check(section, &texts, |text| text.clone().into(), |text| str::from_utf8(text).unwrap().into());
}

#[test]
fn a_duration_that_is_switched_off() {
    check_option("option-none", "ping_interval", LinkConfig { ping_interval: None, ..LinkConfig::default() });
}

#[test]
#[cfg(target_pointer_width = "64")]
fn an_unlimited_size() {
    check_option(
        "option-unlimited",
        "queue_bytes",
        LinkConfig { queue_bytes: usize::MAX, ..LinkConfig::default() },
    );
}

#[test]
#[cfg(feature = "cache")]
fn a_cache_that_requires_a_majority() {
    let config = crate::cache::CacheConfig::default().require_majority(true);
    check_option("option-cache-majority", "require_majority", config);
}

#[test]
#[cfg(feature = "history")]
fn a_history_that_requires_a_majority() {
    let config = crate::history::HistoryConfig::default().require_majority(true);
    check_option("option-history-majority", "require_majority", config);
}

#[test]
fn the_reasons_of_failed_checks() {
    let reasons = [
        Reason::CacheExpectedNodes { cache: "c".into(), nodes: 1, expected_nodes: 2 },
        Reason::Minority { present: 1, needed: 2, absent: vec![peer("b")] },
        Reason::CacheMinority { cache: "c".into(), present: 1, needed: 2 },
        Reason::StartedAlone,
        Reason::AcquireFails { service: "s".into(), partitions: 3 },
        Reason::CacheLacksOwners { cache: "c".into(), partitions: 3 },
        Reason::ServiceMinority { service: "s".into() },
        Reason::ActorsFail { service: "s".into(), partitions: 3 },
    ];
    check_output("health-reason", &reasons);
}

#[test]
#[cfg(feature = "presence")]
fn a_count_of_entries() {
    let count = crate::presence::EntryCount { entries: 2, missing: vec![peer("b").node] };
    check_output("entry-count", &[count]);
}
