//! Validation of the builder's options.

use super::*;

fn builder() -> TcpBuilder {
    TcpBuilder::new("a".to_owned()).listen("127.0.0.1:7001")
}

/// Returns the option name and the message of the expected error.
fn refused(builder: TcpBuilder) -> (&'static str, String) {
    let error = builder.validate().expect_err("validation should fail");
    (error.option(), error.to_string())
}

#[test]
fn names_and_addresses() {
    assert!(builder().validate().is_ok());
    assert!(TcpBuilder::new("a".to_owned()).listen("[::1]:0").validate().is_ok());
    assert!(TcpBuilder::new("a".to_owned()).listen("localhost:7001").validate().is_ok());
    assert_eq!(refused(TcpBuilder::new(String::new()).listen("127.0.0.1:0")).0, "node");
    assert_eq!(refused(TcpBuilder::new("a".to_owned())).0, "listen");
    for wrong in ["", "127.0.0.1", ":7001", "127.0.0.1:70000", "host name:1", "127.0.0.1:"] {
        let (option, text) = refused(builder().listen(wrong));
        assert!(option == "listen" && text.contains(&format!("{wrong:?}")), "{text}");
    }
    for wrong in ["b", "b:0", "0.0.0.0:7001"] {
        let (option, text) = refused(builder().seed("b:7001").seed(wrong));
        assert!(option == "seed" && text.contains(wrong), "{text}");
        assert_eq!(refused(builder().dns(wrong, Duration::from_secs(1))).0, "dns");
    }
    let (option, text) = refused(builder().dns("b:1", Duration::from_millis(99)));
    assert!(option == "dns" && text.contains("99ms") && text.contains("100ms to 1 day"), "{text}");
    assert_eq!(refused(builder().advertise("0.0.0.0:7001")).0, "advertise");
    assert_eq!(refused(builder().advertise("10.0.0.1:0")).0, "advertise");
    let (option, text) = refused(builder().listen("0.0.0.0:7001").insecure());
    assert!(option == "advertise" && text.contains("missing"), "{text}");
}

// Catches: refusing a list from an environment variable or a file, or reading a blank one as no seeds.
#[test]
fn addresses_are_read_as_people_write_them() {
    let clean = builder().seeds(["a:7001", "[::1]:7001"]).validate().unwrap().seeds;
    assert_eq!(clean.len(), 2);
    for list in [
        "a:7001, [::1]:7001",
        "a:7001,[::1]:7001,\n",
        "a:7001 [::1]:7001",
        "a:7001;[::1]:7001",
        "tcp://a:7001, TCP://[::1]:7001/",
        "\"a:7001\", '[::1]:7001'",
        "\u{feff}# seeds\r\na:7001 # old:7001\r\n\r\n\t[::1]:7001\r\n",
    ] {
        assert_eq!(builder().seed(list).validate().unwrap().seeds, clean, "{list:?}");
        assert_eq!(builder().seeds(list.split(',')).validate().unwrap().seeds, clean, "{list:?}");
        let dns = builder().dns(list, Duration::from_secs(1)).validate().unwrap().dns;
        assert_eq!(dns.into_iter().map(|(name, _)| name).collect::<Vec<_>>(), clean, "{list:?}");
    }
    let own = builder().listen("tcp://127.0.0.1:1\n").advertise(" a:1\r\n").validate().unwrap();
    let Network::Tcp { listen, advertise } = own.network else { panic!("{own:?}") };
    assert_eq!((listen.as_str(), advertise.unwrap().as_str()), ("127.0.0.1:1", "a:1"));
    for (list, named) in
        [("", "at least one"), (" ,\n", "at least one"), ("a:1, b", "\"b\""), ("tls://a:1", "tls://")]
    {
        let (option, text) = refused(builder().seed(list));
        assert!(option == "seed" && text.contains(named), "{text}");
    }
}

#[test]
fn an_unprotected_public_address_needs_an_opt_in() {
    for open in ["10.0.0.1:7001", "[fd00::1]:7001", "chat-1.internal:7001"] {
        let (option, text) = refused(builder().listen(open));
        assert!(option == "listen" && text.contains(open) && text.contains(".insecure()"), "{text}");
        assert!(builder().listen(open).insecure().validate().is_ok());
        let secret = Secret::new([7; 16]).expect("long enough");
        assert!(builder().listen(open).secret(secret).validate().is_ok());
    }
}

#[test]
fn limits_and_links() {
    let limits = |change: fn(&mut TcpLimits)| {
        let mut limits = TcpLimits::default();
        change(&mut limits);
        refused(builder().limits(limits)).0
    };
    assert_eq!(limits(|l| l.pending_handshakes = 0), "limits.pending_handshakes");
    assert_eq!(limits(|l| l.pending_per_ip = 65_537), "limits.pending_per_ip");
    assert_eq!(limits(|l| l.connections = 0), "limits.connections");
    assert_eq!(limits(|l| l.handshake_timeout = Duration::from_millis(9)), "limits.handshake_timeout");
    assert_eq!(limits(|l| l.connect_timeout = Duration::from_secs(61)), "limits.connect_timeout");
    let link = |change: fn(&mut LinkConfig)| {
        let mut link = LinkConfig::default();
        change(&mut link);
        refused(builder().link(link))
    };
    assert_eq!(link(|l| l.suspect_after = Duration::ZERO).0, "link.suspect_after");
    assert_eq!(link(|l| l.ping_interval = None).0, "link.ping_interval");
    assert_eq!(link(|l| l.max_frame = usize::MAX).0, "link.max_frame");
    assert_eq!(link(|l| l.queue_bytes = 0).0, "link.queue_bytes");
    assert_eq!(link(|l| l.piece_bytes = 0).0, "link.piece_bytes");
    let (option, text) = link(|l| l.ping_timeout = Duration::from_secs(1));
    assert!(option == "link.ping_timeout" && text.contains("ping_interval is 1s"), "{text}");
}

#[test]
fn the_chunk_size_defaults_to_the_maximum_fragment() {
    let pieces = |link| builder().link(link).validate().map(|settings| settings.link.piece_bytes);
    assert_eq!(pieces(LinkConfig::default()), Ok(MAX_FRAGMENT));
    assert_eq!(pieces(LinkConfig { piece_bytes: 100, ..LinkConfig::default() }), Ok(100));
}
