//! Options as configuration files, templates and environment variables spell them.

use std::fmt::Debug;
use std::time::Duration;

use muster_router::transport::link::LinkConfig;
use muster_router::{Config, RingConfig};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, from_value, json, to_value};

fn config(value: Value) -> Config {
    from_value(value.clone()).unwrap_or_else(|error| panic!("{value}: {error}"))
}

/// Checks that every field of `T` is optional and may be a padded string, and that unknown fields are
/// refused.
fn assert_reads_from_files<T>()
where
    T: Default + Debug + PartialEq + Serialize + DeserializeOwned,
{
    let Value::Object(fields) = to_value(T::default()).unwrap() else { panic!("expected a map") };
    for (name, value) in fields {
        let text = match &value {
            Value::Number(number) => json!(format!("\u{feff} {number}\r\n")),
            Value::Bool(switch) => json!(format!("\u{feff} {switch}\r\n")),
            other => other.clone(),
        };
        for value in [value, text] {
            let read = from_value::<T>(json!({ name.clone(): value }));
            assert_eq!(read.map_err(|error| error.to_string()), Ok(T::default()), "{name}");
        }
    }
    assert!(from_value::<T>(json!({ "typo": 1 })).unwrap_err().to_string().contains("typo"));
}

// Catches: an option type without serde, and a new number or switch without the lenient adapter.
#[test]
fn every_option_type_reads_from_a_file() {
    assert_reads_from_files::<Config>();
    assert_reads_from_files::<LinkConfig>();
    #[cfg(feature = "cache")]
    assert_reads_from_files::<muster_router::cache::CacheConfig>();
    #[cfg(feature = "history")]
    assert_reads_from_files::<muster_router::history::HistoryConfig>();
    #[cfg(feature = "tcp")]
    assert_reads_from_files::<muster_router::transport::tcp::TcpLimits>();
    #[cfg(feature = "tcp")]
    assert_reads_from_files::<muster_router::transport::tcp::DiscoveryOptions>();
    #[cfg(feature = "gossip")]
    assert_reads_from_files::<muster_router::transport::tcp::GossipOptions>();
    #[cfg(feature = "nats")]
    assert_reads_from_files::<muster_router::transport::nats::NatsLimits>();
    assert_eq!(from_value::<RingConfig>(json!({ "vnodes": "3" })).unwrap().vnodes, 3);
}

// Catches: asking a binary format, which does not describe itself, whether a value is a string.
#[test]
fn binary_formats_keep_their_encoding() {
    assert_eq!(postcard::from_bytes(&[0x80, 1]), Ok(RingConfig { vnodes: 128 }));
    let link = LinkConfig::default();
    assert_eq!(postcard::from_bytes(&postcard::to_stdvec(&link).unwrap()), Ok(link));
    #[cfg(feature = "cache")]
    assert_eq!(postcard::from_bytes(&[2]), Ok(muster_router::cache::Table::Bag));
}

// Catches: refusing "3", "64MiB" or "30S", and confusing decimal with binary units.
#[test]
fn numbers_sizes_and_durations_are_read_in_their_usual_forms() {
    for count in [json!(1000), json!("1000"), json!("+1_000\n"), json!(1e3), json!({ "$text": "1000" })] {
        assert_eq!(config(json!({ "vnodes": count })).vnodes, 1000);
    }
    for (size, bytes) in [
        ("64MiB", 64 << 20),
        ("64 mib\n", 64 << 20),
        ("64Mi", 64 << 20),
        ("64MB", 64_000_000),
        ("1.5KiB", 1536),
        ("512B", 512),
    ] {
        assert_eq!(config(json!({ "max_unacknowledged": size })).max_unacknowledged, bytes, "{size}");
    }
    let link = from_value(json!({ "queue_bytes": "1MiB", "ping_interval": null, "ping_timeout": "1m" }));
    let (queue_bytes, ping_timeout) = (1 << 20, Duration::from_secs(60));
    assert_eq!(
        link.ok(),
        Some(LinkConfig { queue_bytes, ping_interval: None, ping_timeout, ..LinkConfig::default() })
    );
    for time in ["90s", "1m 30s", "90S", " 90 Seconds\n", "1.5m", "90000MS"] {
        assert_eq!(config(json!({ "join_timeout": time })).join_timeout, Duration::from_secs(90), "{time}");
    }
}

// Catches: refusing `require_majority = "true"`, and reading a typo or an unset variable as false.
#[cfg(feature = "cache")]
#[test]
fn a_switch_is_read_in_its_usual_forms() {
    use muster_router::cache::CacheConfig;
    let read = |value: &Value| from_value::<CacheConfig>(json!({ "require_majority": value }));
    let on = json!([true, "true", "True\n", "YES", "on", "1", 1, { "$text": "true" }]);
    let off = json!([false, "false", " FALSE", "no", "Off", "0", 0, { "$text": "false" }]);
    for (forms, expected) in [(on, true), (off, false)] {
        for form in forms.as_array().unwrap() {
            assert_eq!(read(form).unwrap().require_majority, Some(expected), "{form}");
        }
    }
    for unset in [json!(""), json!("none"), Value::Null] {
        assert_eq!(read(&unset).unwrap(), CacheConfig::default(), "{unset}");
    }
    assert!(!serde_json::to_string(&CacheConfig::default()).unwrap().contains("require_majority"));
    for wrong in [json!("ture"), json!(2), json!(-1)] {
        let error = read(&wrong).unwrap_err().to_string();
        assert!(error.contains("expected true or false"), "{wrong}: {error}");
    }
    let config = CacheConfig::default().require_majority(true);
    assert_eq!(toml::from_str::<CacheConfig>("require_majority = \"true\"").unwrap(), config);
    for config in [config, CacheConfig::default()] {
        assert_eq!(postcard::from_bytes(&postcard::to_stdvec(&config).unwrap()), Ok(config));
    }
}

// Catches: guessing at an ambiguous value, and rounding or truncating one.
#[test]
fn an_ambiguous_value_is_refused_with_an_example() {
    for (file, named) in [
        (json!({ "vnodes": "1,000" }), "\"1,000\", expected a whole number"),
        (json!({ "vnodes": "1.000" }), "\"1.000\""),
        (json!({ "vnodes": 2.5 }), "2.5"),
        (json!({ "vnodes": "1KiB" }), "1KiB"),
        (json!({ "vnodes": "" }), "whole number"),
        (json!({ "vnodes": "4294967297" }), "too large"),
        (json!({ "max_payload_len": "1,5MiB" }), "64MiB"),
        (json!({ "max_payload_len": "-1MiB" }), "-1MiB"),
        (json!({ "max_payload_len": "99EiB" }), "99EiB"),
        (json!({ "join_timeout": "30" }), "with a unit"),
        (json!({ "join_timeout": 30 }), "with a unit"),
    ] {
        let error = from_value::<Config>(file.clone()).unwrap_err().to_string();
        assert!(error.contains(named), "{file}: {error}");
    }
}

// Catches: refusing "Sync", and a change to what serde writes.
#[cfg(feature = "cache")]
#[test]
fn cache_options_are_read_in_any_case_and_written_as_before() {
    use muster_router::cache::{CacheConfig, ReadMode, Table, WriteMode};
    for table in ["ordered_set", "OrderedSet", "ORDERED_SET", "ordered-set", " ordered set\n"] {
        assert_eq!(from_value::<Table>(json!(table)).unwrap(), Table::OrderedSet);
        assert_eq!(table.parse(), Ok(Table::OrderedSet));
    }
    assert_eq!(from_value::<WriteMode>(json!({ "async": null })).unwrap(), WriteMode::Async);
    let read: CacheConfig = from_value(json!({
        "write_mode": "Sync", "read_mode": "QUORUM", "replicas": "3", "expected_nodes": "5", "arity": "",
        "max_log_bytes": "64MiB", "transfer_rate": "1MiB/s",
    }))
    .unwrap();
    let expected = CacheConfig::default().read_mode(ReadMode::Quorum).replicas(3).expected_nodes(Some(5));
    assert_eq!(read, expected.max_log_bytes(64 << 20).transfer_rate(1 << 20));
    let written = to_value(read).unwrap();
    let fields = ["write_mode", "replicas", "max_log_bytes", "tombstone_ttl"].map(|name| &written[name]);
    assert_eq!(json!(fields), json!(["sync", 3, 67_108_864, "10m"]));
    assert!(from_value::<CacheConfig>(json!({ "transfer_rate": "100Mb/s" })).is_err(), "bits or bytes");
}

/// Checks that each duration of `T` refuses the unit `M`, and takes "none" if it takes null. Returns the number of
/// durations, and of optional ones.
fn check_durations<T: Default + Serialize + DeserializeOwned>() -> (usize, usize) {
    let Value::Object(fields) = to_value(T::default()).unwrap() else { panic!("expected a map") };
    let read = |name: &str, value: Value| match from_value::<T>(json!({ name: value })) {
        Ok(options) => Ok(to_value(options).unwrap()[name].take()),
        Err(error) => Err(error.to_string()),
    };
    let mut counts = (0, 0);
    for name in fields.keys().filter(|name| read(name, json!("60s")) == Ok(json!("1m"))) {
        let error = read(name, json!("30M")).unwrap_err();
        assert!(error.contains(r#"ambiguous: write "30min" or "30months""#), "{name}: {error}");
        assert_eq!(read(name, json!("30min")), Ok(json!("30m")));
        assert_eq!(read(name, json!("30months")), read(name, json!("913days 4h 48m")));
        assert!(read(name, json!("30months")).is_ok());
        let optional = read(name, Value::Null).ok();
        for none in ["none", " None\r\n", "null", ""] {
            assert_eq!(read(name, json!(none)).ok(), optional, "{name}: {none:?}");
        }
        counts = (counts.0 + 1, counts.1 + usize::from(optional.is_some()));
    }
    counts
}

// Catches: reading "30M" as 913 days, and refusing `ttl = "none"`.
#[test]
fn every_duration_refuses_a_capital_m_and_an_optional_one_takes_none() {
    assert!(check_durations::<Config>().0 > 0);
    assert!(check_durations::<LinkConfig>().1 > 0);
    #[cfg(feature = "cache")]
    assert!(check_durations::<muster_router::cache::CacheConfig>().1 > 0);
    #[cfg(feature = "history")]
    assert!(check_durations::<muster_router::history::HistoryConfig>().0 > 0);
}

#[cfg(all(feature = "gossip", feature = "nats"))]
#[test]
fn every_duration_of_a_transport_refuses_a_capital_m() {
    use muster_router::transport::{nats, tcp};
    assert!(check_durations::<tcp::TcpLimits>().0 > 0);
    assert!(check_durations::<tcp::DiscoveryOptions>().0 > 0);
    assert!(check_durations::<tcp::GossipOptions>().0 > 0);
    assert!(check_durations::<nats::NatsLimits>().0 > 0);
}

// Catches: refusing a file that was read correctly before, and guessing where `M` may mean months.
#[test]
fn a_capital_m_is_minutes_only_where_its_neighbours_say_so() {
    for (time, seconds) in
        [("1H30M", 5400), ("1M 30S", 90), ("1D 1M", 86_460), ("2MIN", 120), ("2 Minutes", 120)]
    {
        assert_eq!(config(json!({ "join_timeout": time })).join_timeout.as_secs(), seconds, "{time}");
    }
    for (time, minutes) in [
        (" 30 M\n", "30 min"),
        ("1.5M", "1.5min"),
        ("1h 30M", "1h 30min"),
        ("1M30s", "1min30s"),
        ("1Y6M", "1Y6min"),
        ("6M 2D 5MS", "6min 2D 5MS"),
    ] {
        let error = from_value::<Config>(json!({ "join_timeout": time })).unwrap_err().to_string();
        assert!(error.contains(&format!("ambiguous: write {minutes:?} or ")), "{time}: {error}");
    }
}

// Catches: a second, empty cache without a word, and a warning that repeats with every handle.
#[cfg(feature = "history")]
#[tokio::test(start_paused = true)]
async fn a_name_with_an_invisible_character_logs_one_warning() {
    use muster_router::{Muster, cache::CacheConfig, transport::memory::Network};
    let (log, _guard) = crate::health::Log::capture();
    let muster = Muster::builder("ro\toms").transport(Network::new().node("a")).start().await.unwrap();
    for name in ["users\r", "users\r", "users\u{a0}", "\u{feff}users", "all users", "café"] {
        muster.cache(CacheConfig::new(name).partitions(1)).await.unwrap();
    }
    let _history = muster.history(" chat").await.unwrap();
    let text = log.text();
    let warnings = text.lines().filter_map(|line| line.split_once(": the ")?.1.split_once(", which is part"));
    assert_eq!(
        warnings.map(|(warning, _)| warning).collect::<Vec<_>>(),
        [
            r#"scope name "ro\toms" has the invisible character '\t' (U+0009)"#,
            r#"cache name "users\r" has the invisible character '\r' (U+000D)"#,
            r#"cache name "users\u{a0}" has the invisible character '\u{a0}' (U+00A0)"#,
            r#"cache name "\u{feff}users" has the invisible character '\u{feff}' (U+FEFF)"#,
            r#"history name " chat" has the invisible character ' ' (U+0020)"#,
        ]
    );
}
