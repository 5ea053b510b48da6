//! A client's membership of one topic, and the meaning of its pushes. An application's own events go in [`Channel::push`].
//!
//! Topics that begin with `realtime:` follow Supabase's protocol. On the others, a push is broadcast under its own
//! event to all members, and acknowledged.

use std::sync::Arc;

use futures_util::{StreamExt, stream};
use muster_router::InboxHandle;
use muster_router::presence::Tracked;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Map, Value};

use crate::frame::{Address, Broadcast, Push, REALTIME, name_len};
use crate::node::{self, Caller, Feed, Node, Replay};
use crate::{Failure, presence};

/// The events that clients take for the server's, so that no client may broadcast them.
const RESERVED: [&str; 4] = ["phx_", "chan_reply_", "presence_state", "presence_diff"];

/// The parts of a socket that its channels use.
pub(crate) struct Client {
    pub(crate) node: Arc<Node>,
    pub(crate) caller: Caller,
    pub(crate) inbox: InboxHandle,
}

/// The payload of `phx_join`, and of `access_token`.
#[derive(Deserialize)]
struct Params {
    #[serde(default)]
    config: Config,
    access_token: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Config {
    broadcast: BroadcastConfig,
    presence: PresenceConfig,
    private: bool,
    postgres_changes: Vec<IgnoredAny>,
}

#[derive(Default, Deserialize)]
struct BroadcastConfig {
    #[serde(rename = "self")]
    echo: Option<bool>,
    ack: Option<bool>,
    replay: Option<Replay>,
}

#[derive(Default, Deserialize)]
struct PresenceConfig {
    key: Option<String>,
    enabled: Option<bool>,
}

#[derive(Deserialize)]
#[serde(tag = "event", rename_all = "lowercase")]
enum PresencePush {
    Track { payload: Map<String, Value> },
    Untrack,
}

/// A joined topic. Dropping it removes its presence entry, with the leave delay.
pub(crate) struct Channel {
    join_ref: Option<String>,
    pub(crate) group: String,
    private: bool,
    echo: bool,
    ack: bool,
    key: String,
    tracked: Option<Tracked>,
}

impl Channel {
    /// Adds the inbox to the topic's group. Returns the channel, and its stored broadcasts and presence frames.
    pub(crate) async fn join(client: &Client, push: &Push) -> Result<(Self, Feed), Failure> {
        let (Client { node, caller, inbox }, Address { join_ref, topic, .. }) = (client, &push.address);
        name_len("topic", topic)?;
        let Params { config, access_token } = push.payload.parse()?;
        let Config { broadcast, presence, private, postgres_changes } = config;
        if !postgres_changes.is_empty() {
            return Err("this server has no postgres_changes".into());
        }
        if broadcast.replay.is_some() && !private {
            return Err("only a private channel has a replay".into());
        }
        node.authorize(caller, access_token.as_deref(), topic, private).await?;

        let (is_plain, key) = (!topic.starts_with(REALTIME), presence.key.filter(|key| !key.is_empty()));
        let tracks_at_once = is_plain && key.is_some();
        let mut channel = Self {
            join_ref: join_ref.clone(),
            group: node::group(topic, private),
            private,
            echo: broadcast.echo.unwrap_or(is_plain),
            ack: broadcast.ack.unwrap_or(is_plain),
            key: key.unwrap_or_else(|| inbox.id().to_string()),
            tracked: None,
        };
        if tracks_at_once {
            channel.track(node, Map::new()).await?;
        }
        let mut feeds = Vec::new();
        if private {
            feeds.push(node.follow(&channel.group, broadcast.replay, inbox.id()).await?);
        }
        if presence.enabled != Some(false) {
            let address = Address { push_ref: None, ..push.address.clone() };
            feeds.push(presence::watch(node, &channel.group, address).await?);
        }
        // Last, so that a failed join adds no membership.
        inbox.join(channel.group.as_str()).await?;
        Ok((channel, stream::select_all(feeds).boxed()))
    }

    /// Returns `false` for a push that belongs to an earlier join.
    pub(crate) fn owns(&self, push: &Push) -> bool {
        push.address.join_ref.is_none() || push.address.join_ref == self.join_ref
    }

    /// Checks a token that replaces the one of the join.
    pub(crate) async fn reauthorize(&self, client: &Client, push: &Push) -> Result<(), Failure> {
        let Params { access_token, .. } = push.payload.parse()?;
        client
            .node
            .authorize(&client.caller, access_token.as_deref(), &push.address.topic, self.private)
            .await
    }

    /// Handles a presence change or a broadcast. Returns whether the client expects a reply.
    pub(crate) async fn push(&mut self, client: &Client, push: Push) -> Result<bool, Failure> {
        let Push { address: Address { topic, .. }, event, user_event, payload } = push;
        let (event, persist) = match (user_event, topic.starts_with(REALTIME)) {
            (None, _) if event == "presence" => {
                match payload.parse()? {
                    PresencePush::Track { payload } => self.track(&client.node, payload).await?,
                    PresencePush::Untrack => self.untrack(),
                }
                return Ok(true);
            }
            (Some(user_event), true) => (user_event.name, user_event.persist),
            (None, false) if !RESERVED.iter().any(|prefix| event.starts_with(prefix)) => (event, None),
            (None, false) => return Err(format!("the event {event:?} is reserved").into()),
            (None, true) => return Err("expected presence, or a broadcast in a frame of kind 3".into()),
            (Some(_), false) => return Err(format!("a frame of kind 3 needs a {REALTIME} topic").into()),
        };
        let except = (!self.echo).then(|| client.inbox.id().clone());
        client
            .node
            .publish(Broadcast { topic, event, payload }, self.private, persist, except, self.ack)
            .await?;
        Ok(self.ack)
    }

    /// Removes the presence entry of a client that is not about to reconnect.
    pub(crate) fn untrack(&mut self) {
        self.tracked.take().into_iter().for_each(Tracked::leave_now);
    }

    async fn track(&mut self, node: &Node, fields: Map<String, Value>) -> Result<(), Failure> {
        let meta = presence::meta(node, fields);
        match &self.tracked {
            Some(tracked) => tracked.update(meta)?,
            None => self.tracked = Some(node.muster.track(self.group.as_str(), &self.key, meta).await?),
        }
        Ok(())
    }
}
