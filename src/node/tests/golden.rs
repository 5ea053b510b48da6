//! Golden bytes of a broadcast to several groups and of an abbreviated digest. See [`crate::tests::golden`].

use bytes::Bytes;
use serde_json::json;

use crate::node::digest::{Digest, Repeats};
use crate::node::group_list;
use crate::node::message::{Cast, DataMessage, Message};
use crate::node::relay::{Audience, NewCast};
use crate::tests::golden::{check_frames, from_json, peer};
use crate::types::{BroadcastId, Group, Lane};
use crate::wire::Incoming;

#[test]
fn a_broadcast_to_several_groups() {
    let groups = [Group::from("gg"), Group::from("h")];
    let headers = vec![("k".into(), "v".into())];
    let to_one = NewCast {
        group: "g".into(),
        body: Bytes::new(),
        except: None,
        headers: headers.clone(),
        at_most_once: false,
        audience: Audience::Group,
        ticket: None,
    };
    let to_several = to_one.with_list(group_list::encode(&groups));
    let cast = Cast {
        hop: 1,
        id: BroadcastId::new(peer("a"), 6),
        floor: 4,
        group: to_several.group,
        except: None,
        at_most_once: false,
        headers: to_several.headers,
        lengths: Vec::new(),
        turns: Vec::new(),
    };
    assert_eq!(cast.numbered_groups().map(|(_, group)| group).collect::<Vec<_>>(), groups);
    assert_eq!(group_list::split(&cast.headers).1, headers);
    let message = DataMessage::Deliver { cast, targeted: false };
    check_frames("group-list", Lane::Data, &[Incoming::Data(message)]);
}

/// The first heartbeat has the whole digest, and the second abbreviates it.
#[test]
fn a_repeated_digest() {
    let mut digest = Digest::default();
    digest.add(&"g".into());
    digest.add(&"h".into());
    let mut repeats = Repeats::default();
    let whole = repeats.encode(&digest);
    let abbreviated = repeats.encode(&digest);
    assert_eq!(Digest::from_heartbeat(&whole, None), digest);
    assert_eq!(Digest::from_heartbeat(&abbreviated, Some(&digest)), digest);
    let heartbeat = |digest| {
        Incoming::Control(Message::Heartbeat {
            version: 7,
            hash: from_json(json!(300)),
            draining: false,
            digest,
        })
    };
    check_frames("repeated-digest", Lane::Control, &[whole, abbreviated].map(heartbeat));
}
