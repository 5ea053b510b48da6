//! Range checks, conflicts, defaults and the serialized form.

use super::*;

const NANOSECOND: Duration = Duration::from_nanos(1);

fn refused(config: &Config) -> &'static str {
    config.validate().expect_err("validation should fail").option()
}

/// Tests each bound from both sides: the last valid value and the first invalid one. `$with` sets other
/// options so that the tested values cause no conflict.
macro_rules! bounds {
    ($($field:ident: $low:expr, $below:expr, $high:expr, $above:expr $(, with $($with:ident = $value:expr),*)?;)*) => {
        $(
            #[test]
            fn $field() {
                let base = Config::default()$($(.$with($value))*)?;
                for allowed in [$low, $high] {
                    assert_eq!(base.clone().$field(allowed).validate(), Ok(()));
                }
                for not_allowed in [$below, $above] {
                    let config = base.clone().$field(not_allowed);
                    assert_eq!(refused(&config), stringify!($field));
                    let text = config.validate().expect_err("refused").to_string();
                    assert!(text.contains(&format!("{not_allowed:?}")), "{text}");
                    assert!(text.contains(&format!("{:?} to {:?}", $low, $high)), "{text}");
                }
            }
        )*
    };
}

mod bounds {
    use super::*;
    bounds! {
        vnodes: 1, 0, 4096, 4097;
        shards: 1, 0, 65_536, 65_537;
        flush_interval: MILLISECOND, MILLISECOND - NANOSECOND, HOUR, HOUR + NANOSECOND;
        heartbeat_interval: MILLISECOND, MILLISECOND - NANOSECOND, HOUR, HOUR + NANOSECOND;
        rpc_timeout: MILLISECOND, MILLISECOND - NANOSECOND, HOUR / 6, HOUR / 6 + NANOSECOND,
            with tombstone_ttl = HOUR;
        tombstone_ttl: LINK_GIVES_UP + MILLISECOND, LINK_GIVES_UP, DAY, DAY + NANOSECOND;
        sweep_interval: MILLISECOND, MILLISECOND - NANOSECOND, DAY, DAY + NANOSECOND;
        max_group_len: 1, 0, 65_535, 65_536;
        max_payload_len: 1, 0, 1 << 30, (1 << 30) + 1,
            with max_unacknowledged = 1 << 31;
        max_unacknowledged: 1, 0, u32::MAX as usize, u32::MAX as usize + 1, with max_payload_len = 1;
        dedupe_window: 2, 1, 1 << 26, (1 << 26) + 1;
    }
}

#[test]
fn vacancy_cooldown_may_be_zero() {
    assert_eq!(Config::default().vacancy_cooldown(Duration::ZERO).validate(), Ok(()));
    assert_eq!(Config::default().vacancy_cooldown(DAY).validate(), Ok(()));
    assert_eq!(refused(&Config::default().vacancy_cooldown(DAY + NANOSECOND)), "vacancy_cooldown");
}

#[test]
fn singleton_and_join_timeout() {
    let with = |singleton, join| Config::default().singleton_timeout(singleton).join_timeout(join);
    assert_eq!(with(MILLISECOND, MILLISECOND * 2).validate(), Ok(()));
    assert_eq!(with(HOUR - NANOSECOND, HOUR).validate(), Ok(()));
    assert_eq!(refused(&with(MILLISECOND - NANOSECOND, HOUR)), "singleton_timeout");
    assert_eq!(refused(&with(HOUR + NANOSECOND, HOUR)), "singleton_timeout");
    assert_eq!(refused(&with(MILLISECOND, MILLISECOND - NANOSECOND)), "join_timeout");
    assert_eq!(refused(&with(MILLISECOND, HOUR + NANOSECOND)), "join_timeout");
}

/// Asserts that `allowed` is valid and that `not_allowed` is a conflict whose message names both options.
fn pair(allowed: Config, not_allowed: &Config, option: &str, other: &str) {
    assert_eq!(allowed.validate(), Ok(()));
    let error = not_allowed.validate().expect_err("a conflict");
    assert!(matches!(error, ConfigError::Conflict { .. }), "{error}");
    let text = error.to_string();
    assert!(text.contains(option) && text.contains(other), "{text}");
}

#[test]
fn a_conflict_names_both_options() {
    let seconds = Duration::from_secs;
    let config = Config::default;
    pair(
        config().singleton_timeout(seconds(30) - NANOSECOND),
        &config().singleton_timeout(seconds(30)),
        "singleton_timeout is 30s",
        "join_timeout is 30s",
    );
    pair(
        config().rpc_timeout(seconds(25) - NANOSECOND),
        &config().rpc_timeout(seconds(25)),
        "rpc_timeout is 25s",
        "tombstone_ttl is 25s",
    );
    pair(
        config().max_unacknowledged(1 << 20),
        &config().max_unacknowledged((1 << 20) - 1),
        "max_payload_len is 1048576",
        "max_unacknowledged is 1048575",
    );
}

#[test]
fn the_defaults_are_allowed_and_are_the_documented_ones() {
    let config = Config::default();
    assert_eq!(config.validate(), Ok(()));
    assert_eq!(config.ring(), RingConfig::default());
    assert_eq!(config.tombstone_ttl, config.rpc_timeout * 5);
    assert_eq!(config.sweep_interval, config.tombstone_ttl);
    let seconds = [config.vacancy_cooldown, config.flush_interval, config.heartbeat_interval]
        .map(|duration| duration.as_secs());
    assert_eq!(seconds, [30, 5, 10]);
    assert_eq!((config.max_payload_len, config.dedupe_window), (1_048_576, 1_048_576));
}

#[test]
fn a_file_accepts_human_readable_durations() {
    let text = r#"{"vacancy_cooldown": "1m 30s", "flush_interval": "250ms", "vnodes": 64}"#;
    let config: Config = serde_json::from_str(text).expect("a config");
    let expected = Config::default()
        .vacancy_cooldown(Duration::from_secs(90))
        .flush_interval(Duration::from_millis(250))
        .vnodes(64);
    assert_eq!(config, expected);
    assert_eq!(serde_json::from_str::<Config>("{}").expect("a config"), Config::default());
    let text = serde_json::to_string(&config).expect("text");
    assert_eq!(serde_json::from_str::<Config>(&text).expect("a config"), config);
}

// Catches: a saved default that reads back as an explicit 1, and a skipped field that shifts a binary format.
#[test]
fn min_nodes_can_be_unset_in_every_format() {
    let unset = Config::default();
    assert!(!serde_json::to_string(&unset).expect("text").contains("min_nodes"));
    for (value, expected) in [("null", None), (r#""none""#, None), ("1", Some(1)), (r#""3""#, Some(3))] {
        let config: Config = serde_json::from_str(&format!(r#"{{"min_nodes": {value}}}"#)).expect("a config");
        assert_eq!(config.min_nodes, expected);
        let text = serde_json::to_string(&config).expect("text");
        assert_eq!(serde_json::from_str::<Config>(&text).expect("a config"), config);
        let bytes = postcard::to_allocvec(&config).expect("bytes");
        assert_eq!(postcard::from_bytes(&bytes), Ok(config));
    }
    assert_eq!(refused(&unset.min_nodes(0)), "min_nodes");
}

#[test]
fn a_file_with_a_mistake_is_refused() {
    for (text, named) in [
        (r#"{"heartbeat": "1s"}"#, "heartbeat"),
        (r#"{"flush_interval": "5 parsecs"}"#, "parsecs"),
        (r#"{"flush_interval": 5}"#, "integer"),
        (r#"{"vnodes": -1}"#, "-1"),
    ] {
        let error = serde_json::from_str::<Config>(text).expect_err(text).to_string();
        assert!(error.contains(named), "{error}");
    }
}
