//! Options as files and manifests give them.

use std::fmt::Debug;

use muster_router::Config;
use muster_router::transport::link::LinkConfig;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

fn check_round_trip<T: Serialize + DeserializeOwned + PartialEq + Debug>(options: T) {
    let text = toml::to_string(&options).unwrap();
    // A table holds only the signed integers of the TOML specification.
    let table: toml::Table = toml::from_str(&text).unwrap();
    assert_eq!(table.try_into::<T>().unwrap(), options, "{text}");
    // Helm and JavaScript hold every number as a float.
    let mut json = serde_json::to_value(&options).unwrap();
    assert_eq!(serde_json::from_str::<T>(&json.to_string()).unwrap(), options);
    for value in json.as_object_mut().unwrap().values_mut() {
        *value = value.as_f64().map_or(value.clone(), Value::from);
    }
    assert_eq!(serde_json::from_value::<T>(json).unwrap(), options);
    assert_eq!(postcard::from_bytes::<T>(&postcard::to_stdvec(&options).unwrap()).unwrap(), options);
}

// Catches: "unlimited" as an integer that the format cannot hold, and a `None` that TOML leaves out, so that it
// reads back as the default.
#[test]
fn options_round_trip() {
    let (max, link) = (usize::MAX, LinkConfig::default);
    check_round_trip(link());
    check_round_trip(LinkConfig { ping_interval: None, ..link() });
    check_round_trip(LinkConfig { queue_frames: max, queue_bytes: max, max_frame: max, ..link() });
    check_round_trip(Config::default());
    #[cfg(feature = "cache")]
    check_round_trip(muster_router::cache::CacheConfig::default());
    #[cfg(feature = "history")]
    check_round_trip(muster_router::history::HistoryConfig::default());
    #[cfg(feature = "nats")]
    check_round_trip(muster_router::transport::nats::NatsLimits::default());
    #[cfg(feature = "gossip")]
    check_round_trip(muster_router::transport::tcp::GossipOptions::default());
    #[cfg(feature = "tcp")]
    {
        use muster_router::transport::tcp::{DiscoveryOptions, TcpLimits};
        check_round_trip(TcpLimits::default());
        check_round_trip(DiscoveryOptions::default());
        check_round_trip(DiscoveryOptions { max_addresses: max, ..DiscoveryOptions::default() });
    }
}

#[test]
fn a_link_config_written_by_an_earlier_release_keeps_its_meaning() {
    let text = format!(r#"{{"ping_interval":null,"piece_bytes":{}}}"#, usize::MAX);
    let expected = LinkConfig { ping_interval: None, ..LinkConfig::default() };
    assert_eq!(serde_json::from_str::<LinkConfig>(&text).unwrap(), expected);
}

// Catches: refusing `$(POD_IP):7001` on IPv6, or `[$(POD_IP)]:7001` on IPv4.
#[cfg(feature = "tcp")]
#[tokio::test]
async fn one_address_template_serves_both_families() {
    use crate::support::*;

    let has_ipv6 = std::net::TcpListener::bind("[::1]:0").is_ok();
    for host in ["127.0.0.1", "[127.0.0.1]", "::1", "[::1]", "0:0:0:0:0:0:0:1"] {
        let at = |port: u16| format!("{host}:{port}");
        let all = tolerant_tcp("c").advertise(at(7001)).dns(format!("tcp://{}", at(7001)), WATCHDOG);
        all.build().unwrap();
        if host.contains(':') && !has_ipv6 {
            continue;
        }
        let scope = |transport| muster_router::Muster::builder("rooms").transport(transport).start();
        let first = std::sync::Arc::new(tolerant_tcp("a").listen(at(0)).build().unwrap());
        let a = scope(first.clone()).await.unwrap();
        let second = tolerant_tcp("b").listen(at(0)).seed(at(first.local_addr().unwrap().port()));
        settle(&[a, scope(second.build().unwrap().into()).await.unwrap()]).await;
    }
    for portless in ["::1", "fd00::7001", "fd00:0:0:0:0:0:0:1", "[::1]", "[name]:7001"] {
        assert!(tolerant_tcp("a").seed(portless).build().is_err(), "{portless}");
    }
}

#[cfg(feature = "nats")]
#[tokio::test]
async fn a_nats_url_takes_an_address_of_either_family() {
    use muster_router::transport::nats::NatsTransport;

    for url in ["::1:4222", "::1", "nats://me:pw@::1:4222/", "tls://[127.0.0.1]:4222", "[::1]:4222"] {
        NatsTransport::builder("a").servers(url).build().unwrap_or_else(|error| panic!("{url}: {error}"));
    }
    if crate::support::nats::is_installed("an IPv6 URL") && std::net::TcpListener::bind("[::1]:0").is_ok() {
        let server = crate::support::nats::NatsServer::start();
        let url = format!("nats://::ffff:127.0.0.1:{}", server.port());
        let transport = NatsTransport::builder("a").servers(url).build().unwrap();
        muster_router::Muster::builder("rooms").transport(transport).start().await.unwrap();
    }
}
