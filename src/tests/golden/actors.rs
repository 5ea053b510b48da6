//! The payloads of actors, and the node that runs each key.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::time::Duration;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{check, check_postcard};
use crate::Muster;
use crate::actors::{Actor, Context, Event};
use crate::cache::api::keyvalue::encoding::{from_msgpack, to_msgpack};
use crate::transport::memory::Network;

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Message {
    Read,
    Add(u64),
    Say { text: String, to: Option<String> },
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct State {
    scores: BTreeMap<String, i64>,
    list: Vec<u8>,
    bytes: Bytes,
}

fn check_payloads<T: Debug + PartialEq + Serialize + DeserializeOwned>(section: &str, samples: &[T]) {
    check(section, samples, |sample| to_msgpack(sample).unwrap(), |bytes| from_msgpack(bytes).unwrap());
}

#[test]
fn messages_replies_and_states() {
    let say = Message::Say { text: "t".into(), to: None };
    check_payloads("actors-message", &[Message::Read, Message::Add(300), say]);
    check_payloads("actors-reply", &[Ok(300), Err("e".to_owned())]);
    let state = State { scores: [("a".into(), -2)].into(), list: (1..=16).collect(), bytes: "b".into() };
    check_payloads("actors-state", &[state]);
}

/// Replies with the name of its node.
struct Locator;

impl Actor for Locator {
    type Message = ();
    type Reply = String;
    type Error = ();
    type State = ();
}

/// Releases that disagree about the placement would take partitions from each other, or leave some without an owner.
#[tokio::test(start_paused = true)]
async fn the_node_of_each_key() {
    let network = Network::new();
    let mut nodes = Vec::new();
    for name in ["a", "b", "c"] {
        let muster = Muster::builder("chat").transport(network.node(name)).start().await.unwrap();
        let serving = muster.serve_actors("s", move |mut context: Context<Locator>, _| async move {
            while let Event::Message((), reply) = context.next().await {
                reply.send(Ok(name.into()));
            }
            Ok(())
        });
        nodes.push((muster, serving.unwrap()));
    }
    tokio::time::sleep(Duration::from_secs(10)).await;
    let (caller, _) = &nodes[0];
    let mut owners = String::new();
    for key in 0..48 {
        owners += &caller.actor::<Locator>("s", key).call(()).await.unwrap();
    }
    check_postcard("actors-placement", &[owners]);
}
