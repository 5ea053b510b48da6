//! A client's subscriptions, each of which is a room of the layer.
//!
//! ```text
//!   subscribe ──▶ subscribed ── a gap, a reset or a new epoch: push 2500 ──▶ paused ── 10 s ──▶ close 3010
//!                  │   ▲                                                       │
//!                  │   └───────────────────── subscribe ───────────────────────┘
//!                  └── unsubscribe, a removal (2000) or the expiry (2501) ──▶ ended
//! ```
//!
//! The way back is a *renewal*. A client takes a channel's epoch only from the reply to a subscribe, and that reply is
//! also the only place that can report a loss. A paused room keeps its membership, its presence entry and its terms, so
//! the renewal of a large channel causes no join, leave or authorization. The SDKs forget a server-side subscription
//! after any unsubscribe push, so its client reconnects instead.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;

use super::codes::{self, EXPIRED_TOKEN, Ending, INSUFFICIENT_STATE, SUBSCRIPTION_EXPIRED};
use super::expiry::Expiry;
use super::messages::{SubRefreshRequest, SubRefreshResult, SubscribeRequest, SubscribeResult};
use super::queries::{PAGE, epoch_text, parse_epoch};
use super::session::Session;
use super::{Ask, Caller, Channel, Encoding, pushes};
use crate::history::{Mark, PageLimit, Start};
use crate::runtime::sync::Mutex;
use crate::types::Group;
use crate::websocket::lanes::{JOB_TIMEOUT, contain};
use crate::websocket::{Entrance, HandlerError, Notice, Room};

/// The time in which a subscribe must follow push 2500. Dart before 0.19.1 sends none.
const RENEWAL_TIME: Duration = Duration::from_secs(10);
/// With this bit of its `flag`, a subscribe fails if it cannot recover.
const REJECT_UNRECOVERED: i64 = 2;

/// What a subscription has beside its room.
#[derive(Clone, Default, PartialEq)]
struct Terms {
    info: Bytes,
    expiry: Expiry,
    is_server_side: bool,
}

/// The terms of a client's subscriptions, except for those that have the default.
#[derive(Default)]
pub(super) struct TermsTable(Mutex<BTreeMap<Group, Terms>>);

impl TermsTable {
    /// Returns the client's `chan_info` in a channel.
    pub(super) fn info(&self, group: &Group) -> Bytes {
        self.get(group).info
    }

    fn get(&self, group: &Group) -> Terms {
        self.0.lock().get(group).cloned().unwrap_or_default()
    }

    fn set(&self, group: &Group, terms: Terms) {
        let mut table = self.0.lock();
        if terms == Terms::default() {
            table.remove(group)
        } else {
            table.insert(group.clone(), terms)
        };
    }
}

/// Where a new subscription comes from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    Subscribe,
    /// The identity names the channel, so it needs no authorization.
    Identity,
    /// Only the connect names it.
    Connect,
}

/// A subscription that has yet to be announced.
pub(super) struct Prepared {
    pub(super) group: Group,
    terms: Terms,
    /// The offset after which the client has asked to recover.
    recovers_after: Option<u64>,
}

impl Prepared {
    /// Returns the subscription's part of the reply, with as many messages as `limit` has space for.
    pub(super) fn result(
        &self,
        entrance: &mut Entrance,
        limit: &mut PageLimit,
        encoding: Encoding,
    ) -> SubscribeResult {
        let expiry = if self.terms.is_server_side { Expiry::default() } else { self.terms.expiry };
        let mut result =
            SubscribeResult { expires: expiry.is_set(), ttl: expiry.ttl(), ..Default::default() };
        result.was_recovering = self.recovers_after.is_some();
        let Some(start) = entrance.start(&self.group) else { return result };
        result.recoverable = true;
        result.positioned = true;
        match entrance.take_first_page(&self.group, limit).zip(self.recovers_after) {
            Some((page, offset)) => {
                result.recovered = true;
                result.epoch = epoch_text(page.epoch);
                result.offset = offset;
                result.publications =
                    page.messages.iter().map(|message| pushes::stored(encoding, message)).collect();
            }
            None => {
                result.epoch = epoch_text(start.epoch);
                result.offset = start.offset;
            }
        }
        result
    }
}

/// The calls on the subscriptions of one session.
#[derive(Clone, Copy)]
pub(super) struct Subscriptions<'a>(pub(super) &'a Session);

impl Subscriptions<'_> {
    /// Answers a subscribe that succeeds within `limit`. After an error, a paused room has ended.
    pub(super) async fn subscribe(
        self,
        id: u32,
        request: Box<SubscribeRequest>,
        limit: Duration,
    ) -> Result<(), HandlerError> {
        let client = self.0.caller.client();
        let group = Group::from(&request.channel);
        let is_paused = client.is_paused(&group);
        if !is_paused && client.is_in(&group) {
            return Err(codes::already_subscribed());
        }
        let result = async {
            let (entrance, prepared) =
                contain(client, limit, pin!(self.prepare(&request, Origin::Subscribe))).await?;
            let greeted = entrance.greet_with(|entrance| {
                let result = prepared.result(entrance, &mut { PAGE }, self.0.caller.encoding());
                self.0.encode(id, |reply| reply.subscribe = Some(result))
            });
            greeted.await?;
            self.record(prepared);
            Ok(())
        }
        .await;
        if is_paused && result.is_err() {
            self.leave(&group);
        }
        result
    }

    /// Takes all steps of a subscribe that can wait or fail.
    pub(super) async fn prepare(
        self,
        request: &SubscribeRequest,
        origin: Origin,
    ) -> Result<(Entrance, Prepared), HandlerError> {
        let Session { server, caller, terms, .. } = self.0;
        let channel = server.channel(&request.channel)?;
        if request.r#type != 0 {
            return Err(codes::unsupported("maps and shared polls"));
        }
        if !matches!(&request.tf[..], b"" | b"null") {
            return Err(codes::bad_request("this server has no filters of tags"));
        }
        let group = Group::from(&request.channel);
        let kept = Some(terms.get(&group)).filter(|terms| !terms.expiry.has_passed());
        let kept = kept.filter(|_| caller.client().is_paused(&group));
        let mut rooms = [room_for(&group, &channel, request)];
        let mut entrance = caller.client().begin_entrance(&rooms).await?;
        let terms = match kept {
            Some(terms) => terms,
            None => {
                let terms = self.authorize(request, origin).await?;
                let wants_changes = channel.has_join_leave || self.may_watch(&channel, request).await?;
                let [room] = rooms;
                rooms = [with_presence(room, &channel, caller, &terms, wants_changes)?];
                terms
            }
        };
        entrance.prepare_rooms(&rooms).await?;
        let recovers_after = request.recover.then_some(request.offset);
        if request.recover && request.flag & REJECT_UNRECOVERED != 0 && !entrance.has_recovered() {
            return Err(codes::unrecoverable());
        }
        Ok((entrance, Prepared { group, terms, recovers_after }))
    }

    async fn authorize(self, request: &SubscribeRequest, origin: Origin) -> Result<Terms, HandlerError> {
        let is_server_side = origin != Origin::Subscribe;
        if origin == Origin::Identity {
            return Ok(Terms { is_server_side, ..Terms::default() });
        }
        let ask = Ask::Subscribe { token: &request.token, data: &request.data };
        let grant = self.0.authorize(&request.channel, ask).await?;
        Ok(Terms { info: grant.info, expiry: Expiry::after(grant.expires_in)?, is_server_side })
    }

    /// Returns `true` if the client asks for joins and leaves, and may read presence.
    async fn may_watch(self, channel: &Channel, request: &SubscribeRequest) -> Result<bool, HandlerError> {
        if !(channel.has_presence && request.join_leave) {
            return Ok(false);
        }
        match self.0.authorize(&request.channel, Ask::Presence).await {
            Err(error) if codes::final_refusal(&error).is_some() => Ok(false),
            result => result.map(|_| true),
        }
    }

    /// Keeps the terms of a subscription that the client has been told of.
    pub(super) fn record(self, Prepared { group, terms, .. }: Prepared) {
        let client = self.0.caller.client();
        // An overdue unsubscribe can overtake the reply.
        if client.is_in(&group) {
            client.pause_after(&group, terms.expiry.with_grace());
            self.0.terms.set(&group, terms);
        }
    }

    pub(super) fn leave(self, group: &Group) {
        self.0.caller.client().leave(group);
        self.0.terms.set(group, Terms::default());
    }

    /// Handles a subscription's new token. A final refusal ends the subscription.
    pub(super) async fn refresh(self, id: u32, request: SubRefreshRequest) -> Result<(), HandlerError> {
        let client = self.0.caller.client();
        let group = Group::from(&request.channel);
        if request.r#type != 0 {
            return Err(codes::unsupported("shared polls"));
        }
        if !client.is_in(&group) {
            return Err(codes::permission_denied());
        }
        let ask = Ask::Subscribe { token: &request.token, data: &[] };
        let granted = contain(client, JOB_TIMEOUT, pin!(self.0.authorize(&request.channel, ask))).await;
        let expiry = match granted.and_then(|grant| Expiry::after(grant.expires_in)) {
            Ok(expiry) => expiry,
            Err(error) => {
                match codes::final_refusal(&error) {
                    // Here the SDKs take error 109 as final, unless it is marked.
                    Some(refusal) if refusal.code() == EXPIRED_TOKEN => {
                        return Err(refusal.clone().temporary().into());
                    }
                    Some(_) => self.leave(&group),
                    None => {}
                }
                return Err(error);
            }
        };
        if client.is_in(&group) {
            self.0.terms.set(&group, Terms { expiry, ..self.0.terms.get(&group) });
        }
        if !client.is_paused(&group) {
            client.pause_after(&group, expiry.with_grace());
        }
        let result = SubRefreshResult { expires: expiry.is_set(), ttl: expiry.ttl() };
        self.0.answer(id, |reply| reply.sub_refresh = Some(result)).await
    }

    /// Tells the client why its room has paused. The layer itself tells it of a removal.
    pub(super) async fn handle_notice(self, group: Group, notice: Notice) {
        let client = self.0.caller.client();
        if notice == Notice::Removed {
            return self.0.terms.set(&group, Terms::default());
        }
        // The client may enter the room again during this wait, and must then get no push.
        let has_closed = !self.0.terms.get(&group).is_server_side && client.until_sendable().await.is_err();
        if has_closed || !client.is_paused(&group) {
            return;
        }
        let terms = self.0.terms.get(&group);
        let has_expired = terms.expiry.with_grace() == Some(Duration::ZERO);
        let ending = match (terms.is_server_side, has_expired) {
            (true, true) => return codes::close(client, &SUBSCRIPTION_EXPIRED),
            (true, false) => return codes::close(client, &INSUFFICIENT_STATE),
            (false, true) => {
                self.leave(&group);
                Ending::Expired
            }
            (false, false) if notice == Notice::Interrupted => Ending::Renewal,
            // The push may still be on its way.
            (false, false) if client.is_reading() => return client.pause_after(&group, Some(RENEWAL_TIME)),
            (false, false) => return codes::close(client, &INSUFFICIENT_STATE),
        };
        if let Some(push) = pushes::unsubscribe(self.0.caller.encoding(), &group, ending) {
            client.send_now(&push);
        }
        client.pause_after(&group, Some(RENEWAL_TIME));
    }
}

/// Describes the publications that a subscriber gets.
fn room_for(group: &Group, channel: &Channel, request: &SubscribeRequest) -> Room {
    let room = Room::new(group.clone());
    let mut room = match &channel.history {
        Some(history) => room.follow(history, Start::Now),
        None => room.join(),
    };
    room.pauses = channel.history.is_some() || !channel.ignores_gaps;
    let epoch = parse_epoch(&request.epoch).filter(|_| request.recover);
    room.claimed = epoch.map(|epoch| Mark { epoch, offset: request.offset });
    room
}

fn with_presence(
    mut room: Room,
    channel: &Channel,
    caller: &Caller,
    terms: &Terms,
    wants_changes: bool,
) -> Result<Room, HandlerError> {
    if channel.has_presence || channel.has_join_leave {
        let info = caller.info(terms.info.clone());
        room = room.track(info.presence_key(), info.to_meta()?);
    }
    Ok(if wants_changes { room.watch_changes() } else { room })
}
