//! Golden bytes, size limits, protocol detection and malformed input.

use super::*;
use proptest::prelude::*;

pub(crate) fn preamble_body(node: &str) -> PreambleBody {
    PreambleBody {
        preamble: Preamble {
            node: NodeId::new(node).unwrap(),
            scope: "rooms".into(),
            advertise: "10.0.0.1:7001".into(),
            instance: 300,
        },
        nonce: [7; 32],
        mode: Mode { secret: true, tls: false },
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|b| format!("{b:02x}")).collect()
}

fn taken(bytes: &[u8]) -> Result<Option<HandshakeMessage>, Reject> {
    take(&mut BytesMut::from(bytes))
}

/// A change here breaks the wire format between releases.
#[test]
fn golden_bytes_of_every_message() {
    let opening = preamble_body("a");
    let bytes = encode_preamble(&opening).unwrap();
    let head = "8f4d5354520a 01 01 3a00 0161 05726f6f6d73 0d31302e302e302e313a37303031 ac02".replace(' ', "");
    assert_eq!(hex(&bytes), format!("{head}{}0100", "07".repeat(32)));
    assert_eq!(taken(&bytes), Ok(Some(HandshakeMessage::Preamble(Box::new(opening), bytes.clone()))));

    let bytes = encode_proof(&[1, 2]);
    assert_eq!(hex(&bytes), "8f4d5354520a010202000102");
    assert_eq!(taken(&bytes), Ok(Some(HandshakeMessage::Proof(Bytes::from_static(&[1, 2])))));

    let bytes = encode_refused(RefusalCause::Scope, "no\nway");
    assert_eq!(hex(&bytes), "8f4d5354520a0103080000066e6f0a776179");
    let refused = HandshakeMessage::Refused { cause: RefusalCause::Scope, reason: "no way".into() };
    assert_eq!(taken(&bytes), Ok(Some(refused)));
}

#[test]
fn the_longest_names_fit_and_longer_ones_are_refused() {
    let mut opening = preamble_body(&"n".repeat(255));
    opening.preamble.scope = "s".repeat(255);
    opening.preamble.advertise = "a".repeat(MAX_ADVERTISE);
    opening.preamble.instance = u64::MAX;
    let bytes = encode_preamble(&opening).unwrap();
    assert!(matches!(taken(&bytes), Ok(Some(HandshakeMessage::Preamble(back, _))) if *back == opening));
    opening.preamble.advertise.push('a');
    let bytes = encode_preamble(&opening).unwrap();
    assert!(matches!(taken(&bytes), Err(Reject::Malformed { .. })));
    opening.preamble.scope = "s".repeat(900);
    assert!(matches!(encode_preamble(&opening), Err(Reject::TooLarge { .. })));
}

#[test]
fn hazard_22_a_partial_message_waits_and_an_invalid_one_is_refused_immediately() {
    let bytes = encode_preamble(&preamble_body("a")).unwrap();
    for end in 0..bytes.len() {
        assert_eq!(taken(&bytes[..end]), Ok(None), "cut at {end}");
    }
    let huge = [&MAGIC[..], &[TCP_VERSION, PREAMBLE, 0xff, 0xff]].concat();
    assert_eq!(taken(&huge), Err(Reject::TooLarge { length: 65545, max: 1024 }));
    let newer = [&MAGIC[..], &[2, PREAMBLE, 4, 0]].concat();
    assert_eq!(taken(&newer), Err(Reject::Version { theirs: 2, ours: 1 }));
    let mut refusal = encode_refused(RefusalCause::Version, "too old").to_vec();
    refusal[6] = 2;
    assert!(matches!(
        taken(&refusal),
        Ok(Some(HandshakeMessage::Refused { cause: RefusalCause::Version, .. }))
    ));
    let unknown = [&MAGIC[..], &[TCP_VERSION, 9, 0, 0]].concat();
    assert!(matches!(taken(&unknown), Err(Reject::Malformed { .. })));
}

#[test]
fn foreign_protocols_are_recognized_by_their_first_bytes() {
    let foreign = |what| Sniffed::Foreign(what);
    assert_eq!(sniff(b"GET / HTTP/1.1\r\n"), foreign(Foreign::Http));
    assert_eq!(sniff(b"OPTIONS * HTTP/1.1\r\n"), foreign(Foreign::Http));
    assert_eq!(sniff(b"HTTP/1.1 400 Bad Request"), foreign(Foreign::Http));
    assert_eq!(sniff(b"PRI * HTTP/2.0"), foreign(Foreign::Http));
    assert_eq!(sniff(&[0x16, 3, 1, 2, 0]), foreign(Foreign::Tls));
    assert_eq!(sniff(&[0x15, 3, 3, 0, 2]), foreign(Foreign::Tls));
    assert_eq!(sniff(b"SSH-2.0-x"), foreign(Foreign::Unknown));
    assert_eq!(sniff(&[0, 0, 0, 0]), foreign(Foreign::Unknown));
    assert_eq!(sniff(b"GETS"), foreign(Foreign::Unknown));
    assert_eq!(
        (sniff(b""), sniff(b"GE"), sniff(&[0x16])),
        (Sniffed::Undecided, Sniffed::Undecided, Sniffed::Undecided)
    );
    assert_eq!((sniff(&MAGIC[..1]), sniff(&MAGIC)), (Sniffed::Ours, Sniffed::Ours));
}

#[test]
fn a_long_refusal_reason_is_truncated_at_a_character_boundary() {
    let bytes = encode_refused(RefusalCause::Secret, &"ä".repeat(2000));
    assert!(bytes.len() <= MAX_MESSAGE);
    let Ok(Some(HandshakeMessage::Refused { reason, .. })) = taken(&bytes) else {
        panic!("expected a refusal")
    };
    assert_eq!(reason, "ä".repeat(450));
}

proptest! {
    #[test]
    fn hazard_22_random_bytes_never_panic(
        random in prop::collection::vec(any::<u8>(), 0..80), kind in 0u8..5, length in 0u16..90
    ) {
        let _ = taken(&random);
        prop_assert!(random.len() < 8 || sniff(&random) != Sniffed::Undecided);
        let framed = [&MAGIC[..], &[TCP_VERSION, kind], &length.to_le_bytes(), &random].concat();
        let mut bytes = BytesMut::from(&framed[..]);
        if let Ok(Some(_)) = take(&mut bytes) {
            prop_assert_eq!(bytes.len(), random.len() - usize::from(length));
        }
    }
}
