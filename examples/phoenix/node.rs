//! The state that a node's connections share: authorization, broadcasts, and the history behind Supabase's replay.

use std::future::ready;
use std::time::{Duration, SystemTime};

use axum::extract::ws::Message;
use axum::http::{HeaderMap, Uri};
use futures_util::stream::{self, BoxStream, StreamExt};
use muster_router::history::{History, HistoryEvent, HistoryMessage, Start};
use muster_router::{BroadcastOptions, MemberId, Muster};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::watch;

use crate::Failure;
use crate::frame::{self, Broadcast, Persist};

const DEFAULT_REPLAY: usize = 25;
const MAX_REPLAY: usize = 1000;

/// Frames for one channel. After an error, the client must rejoin.
pub(crate) type Feed = BoxStream<'static, Result<Message, Failure>>;

pub(crate) struct Node {
    pub(crate) muster: Muster,
    pub(crate) history: History,
    /// The origins of the web pages that may connect, apart from those on loopback.
    pub(crate) origins: Vec<String>,
    pub(crate) leave_delay: Duration,
    /// Closes a socket that sends nothing, not even heartbeats.
    pub(crate) idle_timeout: Duration,
    pub(crate) stopping: watch::Sender<bool>,
}

/// The request that opened a socket or posted a broadcast.
#[expect(dead_code, reason = "for `Node::authorize`")]
pub(crate) struct Caller {
    /// Its query has a socket's `params`, such as `token` or `apikey`.
    pub(crate) uri: Uri,
    pub(crate) headers: HeaderMap,
}

/// The `replay` option of a join.
#[derive(Clone, Copy, Deserialize)]
pub(crate) struct Replay {
    /// Milliseconds since the Unix epoch.
    since: f64,
    limit: Option<usize>,
}

/// A broadcast in the history.
#[derive(Serialize, Deserialize)]
struct Stored {
    broadcast: Broadcast,
    except: Option<String>,
    sent_ms: f64,
    expires_ms: f64,
}

impl Node {
    /// AUTHORIZATION GOES HERE. Decides whether `caller` may join `topic` or post to it, and allows everything.
    ///
    /// `token` is the `access_token` of a join, or one that replaces it later. An error refuses the join or the
    /// request, or ends the channel, and the client sees its text.
    pub(crate) async fn authorize(
        &self,
        _caller: &Caller,
        _token: Option<&str>,
        _topic: &str,
        _private: bool,
    ) -> Result<(), Failure> {
        Ok(())
    }

    /// Sends a broadcast to the members of its topic: through the history if it is to be stored. Any other waits for
    /// the nodes' acknowledgements only with `ack`.
    pub(crate) async fn publish(
        &self,
        broadcast: Broadcast,
        private: bool,
        persist: Option<Persist>,
        except: Option<MemberId>,
        ack: bool,
    ) -> Result<(), Failure> {
        let (group, frame) = (group(&broadcast.topic, private), broadcast.encode(None)?);
        let Some(ttl_secs) = ttl_secs(persist, private)? else {
            let mut options = BroadcastOptions::default();
            options.except = except;
            match ack {
                true => drop(self.muster.broadcast_with(group, frame, options).await?),
                false => self.muster.publisher().publish_with(group, frame, options).await?,
            }
            return Ok(());
        };
        let (sent_ms, except) = (now_ms(), except.map(|member| member.to_string()));
        let stored = Stored { broadcast, except, sent_ms, expires_ms: sent_ms + ttl_secs * 1000.0 };
        self.history.publish(group, postcard::to_stdvec(&stored)?).await?;
        Ok(())
    }

    /// Returns the stored broadcasts that `replay` asks for, followed by the new ones without a hole or an overlap.
    pub(crate) async fn follow(
        &self,
        group: &str,
        replay: Option<Replay>,
        me: &MemberId,
    ) -> Result<Feed, Failure> {
        let (replayed, start) = match replay {
            Some(replay) => self.replay(group, replay).await?,
            None => (Vec::new(), Start::Now),
        };
        let me = me.to_string();
        let live = move |event| -> Result<_, Failure> {
            let HistoryEvent::Message(message) = event else {
                return Err("stored broadcasts are missing".into());
            };
            let stored: Stored = postcard::from_bytes(message.payload())?;
            (stored.except.as_ref() != Some(&me)).then(|| encode(&stored, &message, false)).transpose()
        };
        let live = self
            .history
            .subscribe(group, start)
            .await?
            .filter_map(move |event| ready(live(event).transpose()));
        Ok(stream::iter(replayed).map(Ok).chain(live).boxed())
    }

    /// Returns the newest `limit` broadcasts since `since`, oldest first, and where the later ones start.
    async fn replay(&self, group: &str, replay: Replay) -> Result<(Vec<Message>, Start), Failure> {
        let limit = replay.limit.unwrap_or(DEFAULT_REPLAY);
        if !(1..=MAX_REPLAY).contains(&limit) {
            return Err(format!("the replay limit is {limit}; 1 to {MAX_REPLAY} are allowed").into());
        }
        let page_len = limit.max(DEFAULT_REPLAY);
        let mut page = self.history.read(group, Start::Last(page_len), page_len).await?;
        let (start, now_ms, mut frames) = (Start::After(page.next), now_ms(), Vec::new());
        while let Some(oldest) = page.messages.first().map(HistoryMessage::position) {
            // The nodes' clocks differ, so one older broadcast does not end the search, but a whole page does.
            let mut any_recent = false;
            for message in page.messages.iter().rev() {
                let stored: Stored = postcard::from_bytes(message.payload())?;
                any_recent |= stored.sent_ms >= replay.since;
                if stored.sent_ms >= replay.since && stored.expires_ms > now_ms && frames.len() < limit {
                    frames.push(encode(&stored, message, true)?);
                }
            }
            if frames.len() == limit || !any_recent {
                break;
            }
            page = self.history.read_before(group, oldest, page_len).await?;
        }
        frames.reverse();
        Ok((frames, start))
    }
}

/// Returns the group of a topic. A private channel shares nothing with the public one of the same name.
pub(crate) fn group(topic: &str, private: bool) -> String {
    format!("{}/{topic}", if private { "private" } else { "public" })
}

/// Returns the topic of a group.
pub(crate) fn topic(group: &[u8]) -> Option<&str> {
    Some(std::str::from_utf8(group).ok()?.split_once('/')?.1)
}

/// Returns for how long a broadcast can be replayed, within the history's limits, or `None` if it is not stored.
pub(crate) fn ttl_secs(persist: Option<Persist>, private: bool) -> Result<Option<f64>, Failure> {
    match persist {
        None | Some(Persist::Flag(false)) => Ok(None),
        Some(_) if !private => Err("only a private channel stores broadcasts".into()),
        Some(Persist::For { ttl: Some(secs) }) => Ok(Some(secs as f64)),
        Some(_) => Ok(Some(f64::INFINITY)),
    }
}

fn encode(stored: &Stored, message: &HistoryMessage, replayed: bool) -> Result<Message, Failure> {
    // The first position stays the id if a network split moves the message.
    let id = message.former_position().unwrap_or(message.position());
    let meta = if replayed { json!({ "id": id, "replayed": true }) } else { json!({ "id": id }) };
    frame::message(stored.broadcast.encode(Some(meta))?)
}

fn now_ms() -> f64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as f64
}
