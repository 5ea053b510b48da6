//! The fuzz targets for the frames of `examples/phoenix`.

#![allow(clippy::unwrap_used, clippy::panic, reason = "a target panics if a check fails")]

#[allow(dead_code, reason = "parts are used only by the example")]
#[path = "../../examples/phoenix/frame.rs"]
mod frame;

use axum::extract::ws::Message;
use serde_json::{json, value::RawValue};

use self::frame::{Broadcast, Payload, Push, REALTIME};

type Failure = Box<dyn std::error::Error + Send + Sync>;

pub(crate) fn text(input: &[u8]) -> bool {
    std::str::from_utf8(input).is_ok_and(|text| Push::from_text(text).map(check).is_ok())
}

pub(crate) fn binary(input: &[u8]) -> bool {
    Push::from_binary(input).map(check).is_ok()
}

/// Checks that the reply to a push and its broadcast are well-formed, and carry its fields unchanged.
fn check(Push { address, event, user_event, payload }: Push) {
    let reply = Push::from_text(address.reply(Ok(())).to_text().unwrap()).unwrap().address;
    assert_eq!(
        (&reply.join_ref, &reply.push_ref, &reply.topic),
        (&address.join_ref, &address.push_ref, &address.topic)
    );

    let broadcast =
        Broadcast { topic: address.topic, event: user_event.map_or(event, |it| it.name), payload };
    let Broadcast { topic, event, payload } = &broadcast;
    let Ok(encoded) = broadcast.encode(Some(json!(7))) else {
        assert!(topic.len() > 255 || event.len() > 255, "only a long name may be refused");
        return;
    };
    match (frame::message(encoded).unwrap(), payload) {
        (Message::Text(text), Payload::Json(json)) => {
            let (_, _, its_topic, its_event, body): ((), (), String, String, &RawValue) =
                serde_json::from_str(&text).unwrap();
            let sent = match topic.starts_with(REALTIME) {
                true => serde_json::from_str::<Envelope<'_>>(body.get()).unwrap(),
                false => Envelope { event: its_event, payload: body },
            };
            assert_eq!((&its_topic, &sent.event, sent.payload.get()), (topic, event, json.as_str()));
        }
        (Message::Binary(bytes), Payload::Binary(payload)) => {
            let (rest, meta) = match (&bytes[..], topic.starts_with(REALTIME)) {
                ([2, _, _, rest @ ..], false) => (rest, ""),
                ([4, _, _, 1, 0, rest @ ..], true) => (rest, "7"),
                _ => panic!("wrong header in {bytes:?}"),
            };
            assert_eq!([bytes[1], bytes[2]].map(usize::from), [topic.len(), event.len()]);
            assert_eq!(rest, [topic.as_bytes(), event.as_bytes(), meta.as_bytes(), payload].concat());
        }
        (other, _) => panic!("{other:?} is of the wrong kind"),
    }
}

/// The payload of Supabase's `broadcast` event.
#[derive(serde::Deserialize)]
struct Envelope<'a> {
    event: String,
    #[serde(borrow)]
    payload: &'a RawValue,
}
