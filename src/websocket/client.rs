//! [`Client`] and [`ClientHandle`], through which a handler serves one client.

use std::fmt;
use std::future::poll_fn;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use serde::de::DeserializeOwned;

use super::connection::Connection;
use super::entering::{Entering, Greeting};
use super::failure::{Failure, INVALID};
use super::lanes::{self, Item, JOB_TIMEOUT, Lane, Routed};
use super::state::{Account, Close, Encoding, Taken, Taking, prefix};
use super::{
    ClientError, Entrance, Event, Frame, HandlerError, Incoming, Payload, Refresh, Reply, ReplyTo, Request,
    Room, request,
};
#[cfg(feature = "history")]
use crate::history::{History, HistoryError, NewMessage, Start};
use crate::muster::{BroadcastOptions, Receipt};
use crate::runtime::coop;
use crate::runtime::panics::catch;
use crate::types::{Group, MemberId, binary};

/// The most bytes of a refusal's text that a client gets.
pub(crate) const MAX_ERROR_LEN: usize = 300;
/// A longer login is cut to this, so that no deadline overflows.
pub(crate) const MAX_LOGIN: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// One connected client, as its handler gets it from [`Sockets::accept`](super::Sockets::accept).
///
/// The handler receives the client's messages here. All other calls are those of [`ClientHandle`], which this
/// dereferences to.
pub struct Client(ClientHandle);

/// Says what a client receives, and sends to it or in its name, from any task. Cheap to clone.
///
/// A handle does not keep the connection open. [`join`](Self::join), `follow`, `track` and `watch` all make the client a
/// member of their group, so [`leave`](Self::leave) or a removal ends them together. They are cancel safe: a call that
/// fails or is dropped leaves the client as it was.
#[derive(Clone)]
pub struct ClientHandle(Arc<Connection>);

impl Client {
    pub(super) fn new(connection: Arc<Connection>) -> Self {
        Self(ClientHandle(connection))
    }

    /// Receives the client's next message, or the notice of its removal from a group.
    ///
    /// Returns `None` once the client has gone or the server is stopping, and the earlier messages have been received.
    ///
    /// A message that has waited for a minute, for the handler or in a paused process, is dropped with all later ones,
    /// and the client is closed with code 1013. It may have repeated the message on another node, and a history
    /// remembers its key for only two minutes.
    ///
    /// # Cancel safety
    /// This method is cancel safe: if the future is dropped before it completes, no message is lost.
    pub async fn recv(&mut self) -> Option<Incoming> {
        Some(match self.take().await? {
            Taken::Message(frame, _) => Incoming::Message(frame),
            // The rooms of these handlers do not pause.
            Taken::Notice(group, _) => Incoming::Removed(group),
        })
    }

    pub(super) async fn take(&mut self) -> Option<Taken> {
        let connection = &self.0.0;
        poll_fn(|context| {
            coop::poll_next(context, |context| connection.poll_incoming(context, Taking::InTurn))
        })
        .await
    }

    /// Receives like [`Client::recv`], and decodes the message as JSON. [`Request`] is the type of the
    /// default format.
    ///
    /// A message that cannot be decoded is skipped, and the client gets an [`Event::Error`] with the text
    /// `invalid message`. The cause can name your types, so it goes to the log, up to ten times a minute. The
    /// default format's [`ping`](crate::guide::format#from-the-client) is skipped too, and confirmed.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn recv_json<T: DeserializeOwned>(&mut self) -> Option<Incoming<T>> {
        loop {
            let incoming = match self.take().await? {
                Taken::Message(frame, _) => self.0.decode(&frame),
                Taken::Notice(group, _) => Some(Incoming::Removed(group)),
            };
            if incoming.is_some() {
                return incoming;
            }
        }
    }

    /// Passes each item of [`Client::recv_json`] to `handler`, and [replies](ClientHandle::reply) with its result.
    /// Returns once the client's messages have ended and all are answered.
    ///
    /// The items of one room are handled in order, each after the answer to the previous one. Those of different rooms
    /// run concurrently, in this task, so a slow query in one room delays no other. Up to 32 run at a time, and further
    /// messages are taken while those that run or wait have less than three times
    /// [`max_message_bytes`](super::SocketOptions::max_message_bytes). A new token does not wait for the 32.
    ///
    /// A request that panics, or runs for 30 s, fails like one with an error of yours, and the others go on. Its future
    /// is dropped, so spawn work that must finish.
    ///
    /// A waiting message counts as unread: it is dropped after a minute, or by
    /// [`close_members`](crate::Muster::close_members). The notice of a removal overtakes it.
    ///
    /// # Cancel safety
    /// If the future is dropped, the running and waiting requests are dropped without an answer.
    ///
    /// # Examples
    /// ```
    /// use muster_router::websocket::{Client, ClientHandle, HandlerError, Incoming, Reply, Request};
    /// use serde_json::json;
    ///
    /// async fn serve(mut client: Client) -> Result<(), HandlerError> {
    ///     client.handle_requests(handle).await;
    ///     Ok(())
    /// }
    ///
    /// async fn handle(client: ClientHandle, incoming: Incoming<Request<String>>) -> Result<Reply, HandlerError> {
    ///     let Incoming::Message(request) = incoming else { return Ok(Reply::default()) };
    ///     Ok(json!({ "is_in": client.is_in(&request.room) }).into())
    /// }
    /// ```
    pub async fn handle_requests<T, H, F>(&mut self, mut handler: H)
    where
        T: DeserializeOwned,
        H: FnMut(ClientHandle, Incoming<Request<T>>) -> F,
        F: Future<Output = Result<Reply, HandlerError>>,
    {
        let client = &self.0;
        let decode = |frame: &Frame| {
            let request = client.decode::<Request<T>>(frame)?;
            let lane = match &request {
                Incoming::Message(request) => Lane::Room(Group::from(&request.room)),
                Incoming::Removed(_) | Incoming::Refresh(_) => Lane::Login,
            };
            Some(Routed { request, lane, max_wait: None })
        };
        let start = |item| {
            let incoming = match item {
                Item::Request(incoming, _) => incoming,
                Item::Notice(group, _) => Incoming::<Request<T>>::Removed(group),
            };
            let (key, is_idempotent) = match &incoming {
                Incoming::Message(request) => (request.key.clone(), request.is_idempotent()),
                Incoming::Refresh(refresh) => (refresh.key.clone(), true),
                Incoming::Removed(_) => (String::new(), false),
            };
            let handling = catch(|| Box::pin(handler(client.clone(), incoming)));
            async move {
                let result = match handling {
                    Ok(handling) => lanes::contain(client, JOB_TIMEOUT, handling).await,
                    Err(panicked) => Err(lanes::report_panic(client, panicked)),
                };
                client.answer(&key, is_idempotent, result).await;
            }
        };
        lanes::run(client, decode, start).await;
    }

    /// Returns a handle for another task.
    pub fn handle(&self) -> ClientHandle {
        self.0.clone()
    }
}

impl ClientHandle {
    pub(super) fn connection(&self) -> &Arc<Connection> {
        &self.0
    }

    /// Decodes a message as JSON. Answers one that is a `ping`, or invalid.
    pub(super) fn decode<T: DeserializeOwned>(&self, frame: &Frame) -> Option<Incoming<T>> {
        let error = match serde_json::from_slice(frame.as_bytes()) {
            Ok(message) => return Some(Incoming::Message(message)),
            Err(error) => error,
        };
        if self.0.update(|state, _| state.expiry()).is_some()
            && let Some(refresh) = Refresh::decode(frame.as_bytes())
        {
            return Some(Incoming::Refresh(refresh));
        }
        let key = request::key_of(frame.as_bytes());
        if request::is_ping(frame.as_bytes()) {
            if let Some(key) = key.as_deref().filter(|key| !key.is_empty()) {
                self.0.notify(Event::Confirmation { key, data: None });
            }
            return None;
        }
        let layer = &self.0.layer;
        layer.errors.record_invalid_message(self.id(), &error, layer.now());
        self.0.notify(Event::Error {
            key: key.as_deref(),
            message: "invalid message",
            is_retryable: false,
            code: INVALID,
            is_outcome_unknown: false,
        });
        None
    }
}

/// # What the client receives
impl ClientHandle {
    /// Prepares everything that the client gets in `rooms`, as one step that either succeeds or is undone.
    ///
    /// The client first becomes a member of the groups, and receives nothing. Then `authorize` runs, so a ban is either
    /// seen by it, or its [removal](crate::Muster::remove_members) finds the client. Convert the result to the
    /// [`Reply`] of the request. The client enters when that is sent, and gets it ahead of the rooms' frames. A removal
    /// before then turns it into an error.
    ///
    /// Read the data for the reply, such as the room's topic, after this call. If a broadcast to a joined room arrives
    /// before a reply with data is sent, a gap follows it. Other clients see the presence entry from the end of this
    /// call, and see it leave if the request then fails.
    ///
    /// # Errors
    /// That of `authorize`, and those of the calls that the [`Room`]s name.
    ///
    /// # Examples
    /// ```
    /// use muster_router::websocket::{Client, HandlerError, Refusal, Reply, Request, Room};
    /// # async fn is_banned(_: &str) -> bool { false }
    ///
    /// async fn join(client: &Client, request: &Request<String>) -> Result<Reply, HandlerError> {
    ///     let authorize = async {
    ///         if is_banned(&request.room).await {
    ///             return Err(Refusal::new("you are banned").with_code("banned").into());
    ///         }
    ///         Ok(())
    ///     };
    ///     let entrance = client.enter([Room::new(&request.room).join()], authorize).await?;
    ///     Ok(Reply::from(entrance).with_data(serde_json::json!({ "topic": "Rust" })))
    /// }
    /// ```
    pub async fn enter(
        &self,
        rooms: impl IntoIterator<Item = Room>,
        authorize: impl Future<Output = Result<(), HandlerError>>,
    ) -> Result<Entrance, HandlerError> {
        let rooms = Vec::from_iter(rooms);
        Box::pin(Entrance::prepare(&self.0, rooms, authorize)).await
    }

    async fn enter_now(&self, room: Room) -> Result<(), ClientError> {
        // Boxed, so that a handler does not keep the memory of this future for as long as its client is connected.
        Box::pin(Entering::run(&self.0, room)).await
    }

    /// Sends the broadcasts of `group` to the client. Once this returns, it receives each of them or a gap.
    ///
    /// # Errors
    /// * [`ClientError::Join`] for the same causes as [`Muster::join`](crate::Muster::join).
    /// * [`ClientError::TooManyGroups`] at the limit of `max_groups`.
    /// * [`ClientError::NodeFull`] if the client is in many groups, and the node has no memory for another.
    /// * [`ClientError::Closed`] if the connection is closed.
    /// * [`ClientError::Removed`] if the client was removed from the group, and neither `recv` nor an earlier error has
    ///   told the handler. A handler that knows of a removal can let the client in again.
    pub async fn join(&self, group: impl Into<Group>) -> Result<(), ClientError> {
        self.enter_now(Room::new(group).join()).await
    }

    /// Joins all `groups`, and sends `greeting` ahead of their broadcasts. A client that has received the greeting
    /// receives each later broadcast or a gap.
    ///
    /// It is for formats that confirm a join. With a [`send`](Self::send) after a [`join`](Self::join), a broadcast
    /// could overtake the confirmation.
    ///
    /// # Errors
    /// The same as [`ClientHandle::join`]. The client then joins none of the groups, and gets no greeting.
    pub async fn join_and_greet(
        &self,
        groups: impl IntoIterator<Item = impl Into<Group>>,
        greeting: impl Into<Frame>,
    ) -> Result<(), ClientError> {
        let rooms = Vec::from_iter(groups.into_iter().map(|group| Room::new(group).join()));
        let greeting = greeting.into();
        let entered = async move {
            Entrance::prepare::<ClientError>(&self.0, rooms, async { Ok(()) }).await?.greet(greeting).await
        };
        Box::pin(entered).await
    }

    /// Joins `group` for the latest value of each key, such as prices or cursors.
    ///
    /// A broadcast's key is the value of the header `key_header`. With `None`, the whole group has one key. A newer
    /// broadcast replaces a queued one with the same key, without a gap, so a slow client stays up to date. The group
    /// has a queue limit of its own, and never displaces the messages of other groups.
    ///
    /// Joining gives no initial values, and a fault or too many keys still give a gap. A broadcast is never replaced if
    /// it lacks the header or goes to several groups.
    ///
    /// # Errors
    /// The same as [`ClientHandle::join`].
    pub async fn join_latest(
        &self,
        group: impl Into<Group>,
        key_header: Option<&str>,
    ) -> Result<(), ClientError> {
        self.enter_now(Room::new(group).join_latest(key_header)).await
    }

    /// Sends the messages of `group` in `history` to the client, in order and with their positions, from `start` on.
    ///
    /// The client first gets [`Event::Following`]. If it falls behind, it is paused and catches up from the history, so
    /// it misses a message only with a reset. A second call for the group replaces the first.
    ///
    /// Once this node has refused the history's calls for 10 s for lack of a majority, the client is closed with code
    /// 1013, so that it can resume on another node. This call then does the same, and returns [`ClientError::Closed`].
    ///
    /// # Errors
    /// Those of [`ClientHandle::join`], and [`ClientError::History`] for those of [`History::subscribe`].
    #[cfg(feature = "history")]
    pub async fn follow(
        &self,
        history: &History,
        group: impl Into<Group>,
        start: Start,
    ) -> Result<(), ClientError> {
        self.enter_now(Room::new(group).follow(history, start)).await
    }

    /// Lists the client in the presence of `group` under `key`, such as its user's id, until it leaves or is gone.
    ///
    /// A client has one entry in a group. A second call replaces its metadata, or the entry if the key differs.
    ///
    /// # Errors
    /// Those of [`ClientHandle::join`], and [`ClientError::Presence`] for those of
    /// [`Muster::track`](crate::Muster::track).
    #[cfg(feature = "presence")]
    pub async fn track(
        &self,
        group: impl Into<Group>,
        key: impl AsRef<str>,
        meta: impl AsRef<[u8]>,
    ) -> Result<(), ClientError> {
        self.enter_now(Room::new(group).track(key, meta)).await
    }

    /// Sends the presence of `group` to the client: all entries, and then their changes up to four times a second.
    ///
    /// A client that falls behind gets all entries again. The list has the entries of the nodes that this one reaches;
    /// those of the others join when they return.
    ///
    /// # Errors
    /// Those of [`ClientHandle::join`], and [`ClientError::Presence`] for those of
    /// [`Presence::watch`](crate::presence::Presence::watch).
    #[cfg(feature = "presence")]
    pub async fn watch(&self, group: impl Into<Group>) -> Result<(), ClientError> {
        self.enter_now(Room::new(group).watch_up_to(usize::MAX)).await
    }

    /// Watches like [`ClientHandle::watch`], but sends only the count. Each of the two calls replaces the other.
    ///
    /// # Errors
    /// The same as [`ClientHandle::watch`].
    #[cfg(feature = "presence")]
    pub async fn watch_count(&self, group: impl Into<Group>) -> Result<(), ClientError> {
        self.enter_now(Room::new(group).watch_count()).await
    }

    /// Takes the client off the presence list of `group`, without the leave delay. It stays in the group, and keeps
    /// everything else there. Returns `false` if it was not listed.
    #[cfg(feature = "presence")]
    pub fn untrack(&self, group: impl AsRef<[u8]>) -> bool {
        let group = group.as_ref();
        let Some(entry) = self.0.update(|state, _| state.guards_mut(group)?.tracked.take()) else {
            return false;
        };
        entry.leave_now();
        true
    }

    /// Stops sending the presence of `group`, or its count, after the frames that are queued. The client stays in the
    /// group, and keeps everything else there. Returns `false` if it was not watching.
    #[cfg(feature = "presence")]
    pub fn unwatch(&self, group: impl AsRef<[u8]>) -> bool {
        let group = group.as_ref();
        self.0.update(|state, _| state.guards_mut(group)?.watching.take()).is_some()
    }

    /// Ends everything that the client has in `group` at once, and discards the group's queued frames. Returns `false`
    /// if it had nothing there.
    pub fn leave(&self, group: impl AsRef<[u8]>) -> bool {
        let group = group.as_ref();
        let Some(guards) = self.0.update(|state, _| state.leave(group)) else { return false };
        guards.leave_now();
        true
    }

    /// Returns `true` if the client has entered `group`, and has neither left it nor been removed.
    ///
    /// A disconnect does not change the result, so it can authorize the messages that the client has sent before it.
    pub fn is_in(&self, group: impl AsRef<[u8]>) -> bool {
        let group = group.as_ref();
        self.0.update(|state, _| state.is_in(group))
    }

    /// Returns the client's id as a member, which is the same in all its groups.
    pub fn id(&self) -> &MemberId {
        &self.0.id
    }

    /// Names the client's user, so that all connections of that user have one
    /// [share](crate::guide::history#limits) of a history's memory. Without a name, a user gets a new share with each
    /// connection.
    ///
    /// Take the name from a token or a session, and give none to anonymous clients. Only the first call has an effect.
    pub fn set_user(&self, user: &str) {
        self.0.user.get_or_init(|| user.into());
    }
}

/// # Sending in the client's name
///
/// These calls fail with [`ClientError::Removed`] for a group from which the client was removed, until it enters the
/// group again. They need no membership otherwise, and still work after a disconnect. To send bytes that clients
/// must get as bytes, pass a [`Binary`](super::Binary).
impl ClientHandle {
    /// Broadcasts `payload` to the members of `group`, except this client.
    ///
    /// # Errors
    /// [`ClientError::Removed`], or [`ClientError::Broadcast`] for the errors of
    /// [`Muster::broadcast`](crate::Muster::broadcast).
    pub async fn broadcast_to_others(
        &self,
        group: impl Into<Group>,
        payload: impl Into<Payload>,
    ) -> Result<Receipt, ClientError> {
        self.broadcast_with(group, payload, BroadcastOptions::default().except(self.id().clone())).await
    }

    /// Broadcasts with `options`, such as a header for latest values. The client is left out only if they say so.
    ///
    /// After a pause of 25 ms since the client's last broadcast, this and [`ClientHandle::broadcast_to_others`] allow a
    /// [late receipt](BroadcastOptions::late_receipt). A client that sends faster is not slowed down by it.
    ///
    /// # Errors
    /// The same as [`ClientHandle::broadcast_to_others`].
    pub async fn broadcast_with(
        &self,
        group: impl Into<Group>,
        payload: impl Into<Payload>,
        mut options: BroadcastOptions,
    ) -> Result<Receipt, ClientError> {
        let group = self.check_sender(group.into())?;
        let Payload { bytes, is_binary } = payload.into();
        if is_binary {
            binary::mark(&mut options.headers);
        }
        let now = self.0.layer.now();
        options.late_receipt |= self.0.update(|state, _| state.handle_broadcast(now));
        Ok(Box::pin(self.0.layer.muster.broadcast_with(group, bytes, options)).await?)
    }

    /// Appends `message` to `group` in `history`. It is a payload, or a [`NewMessage`] with headers.
    ///
    /// It returns no position, because a client that resumed from it would skip earlier messages that it has yet to
    /// receive. A client that follows the group gets its own message in order, with its position. For clients that
    /// repeat unconfirmed messages, as the browser module does, use [`ClientHandle::publish_once`].
    ///
    /// The message counts in the share of the client's [user](ClientHandle::set_user).
    ///
    /// # Errors
    /// [`ClientError::Removed`], or [`ClientError::History`] for the errors of [`History::publish`] and for
    /// [`HistoryError::TooManyGroups`].
    #[cfg(feature = "history")]
    pub async fn publish(
        &self,
        history: &History,
        group: impl Into<Group>,
        message: impl Into<NewMessage>,
    ) -> Result<(), ClientError> {
        let (group, message) = (self.check_sender(group.into())?, message.into());
        let published = Box::pin(async move {
            // No text contains the byte 0xff, so no user has the share of an unnamed connection.
            let mut connection = [0xff; 9];
            connection[1..].copy_from_slice(&self.id().number.to_le_bytes());
            let sender = self.0.user.get().map_or(&connection[..], |user| user.as_bytes());
            coop::spend_on_error(history.admit_sender(sender, &group, &message, false)).await?;
            history.publish(group, message).await
        })
        .await;
        if published.as_ref().is_err_and(|error| error.applied() != crate::cache::Applied::No) {
            self.0.has_unkeyed_publish.store(true, Ordering::Relaxed);
        }
        published?;
        Ok(())
    }

    /// Publishes like [`ClientHandle::publish`], unless `sender` has used `key` in this group recently.
    ///
    /// `key` comes from the client, which repeats an unconfirmed message under it, on any node. `sender` comes from you,
    /// and names the same user on each of its connections. One sender's keys never suppress another's messages.
    ///
    /// # Errors
    /// [`ClientError::Removed`], or [`ClientError::History`] for the errors of [`History::publish_once`]. The key must
    /// not be empty, and can have 254 bytes together with `sender`. A sender that exceeds its share of the
    /// history's memory gets [`HistoryError::TooManyKeys`] or [`HistoryError::TooManyGroups`], which are retryable.
    #[cfg(feature = "history")]
    pub async fn publish_once(
        &self,
        history: &History,
        group: impl Into<Group>,
        sender: &str,
        key: &str,
        message: impl Into<NewMessage>,
    ) -> Result<(), ClientError> {
        let group = self.check_sender(group.into())?;
        // No text contains the byte 0xff, so no two pairs give the same key.
        let scoped_key = [sender.as_bytes(), &[0xff], key.as_bytes()].concat();
        if key.is_empty() || scoped_key.len() > crate::history::MAX_KEY_LEN {
            let max = crate::history::MAX_KEY_LEN.saturating_sub(sender.len() + 1);
            return Err(HistoryError::KeyLength { given: key.len(), max }.into());
        }
        let published = Box::pin(async move {
            let message = message.into();
            coop::spend_on_error(history.admit_sender(sender.as_bytes(), &group, &message, true)).await?;
            history.store(group, Some(&scoped_key), message).await
        });
        published.await?;
        Ok(())
    }

    fn check_sender(&self, group: Group) -> Result<Group, ClientError> {
        self.0.update(|state, _| state.check_sender(&group))?;
        Ok(group)
    }
}

/// # Sending to the client, and closing
impl ClientHandle {
    /// Queues a frame for the client, as it is. Waits while earlier ones fill the queue, and never drops it.
    ///
    /// `Ok` means that the frame is written unless the connection ends first.
    ///
    /// # Errors
    /// Returns [`ClientError::Closed`] if the connection is closing or closed.
    ///
    /// # Cancel safety
    /// This method is cancel safe: if the future is dropped before it completes, nothing was queued.
    pub async fn send(&self, frame: impl Into<Frame>) -> Result<(), ClientError> {
        let encoding = self.encode_if_open(|| self.0.encoder.frame(&frame.into()));
        self.send_encoded(&encoding).await
    }

    /// The requests of a client that has hung up still run, and no full queue slows them down. So encoding their
    /// replies could take all of the node's time.
    fn encode_if_open(&self, encode: impl FnOnce() -> Encoding) -> Encoding {
        if self.is_open() { encode() } else { Encoding::Nothing }
    }

    /// Returns `false` once the client takes no more frames.
    pub(crate) fn is_open(&self) -> bool {
        self.0.update(|state, _| state.accepts_frames())
    }

    /// Tells the client the result of a request: [`Event::Confirmation`] or [`Event::Error`].
    ///
    /// `to` is the [`Request`], and a success is then a [`Reply`], which can carry data. It can also be
    /// only the request's key, and a success is then `()`. An empty key gets no confirmation, but an error. If the
    /// client has gone, nothing is sent, and the handler can go on with its remaining messages.
    ///
    /// The client gets the text and the code of a [`Refusal`](super::Refusal). For any other error it gets
    /// `internal error`, and the error is [logged](HandlerError). It is told to repeat the request only if that is safe:
    ///
    /// | error | outcome | repeated |
    /// |---|---|---|
    /// | a `Refusal` | refused | if it is temporary |
    /// | a permanent one of this library, such as a bad name | refused | no |
    /// | a temporary one of this library that has changed nothing | refused | yes |
    /// | that of a `publish_once` on this client that may have stored the message | unknown | yes |
    /// | any other, such as your database's | unknown | only a `Request` to join or to leave |
    ///
    /// The error describes only the call that has failed. So make the request's earlier steps safe to repeat.
    ///
    /// # Cancel safety
    /// The same as [`ClientHandle::send`].
    pub async fn reply<To: ReplyTo>(&self, to: To, result: Result<To::Success, HandlerError>) {
        self.answer(to.key(), to.is_idempotent(), result.map(Into::into)).await;
    }

    async fn answer(&self, key: &str, is_idempotent: bool, result: Result<Reply, HandlerError>) {
        let key = Some(key).filter(|key| !key.is_empty());
        let error = match result {
            Ok(reply) => match self.confirm(key, reply).await {
                Ok(()) | Err(ClientError::Closed) => return,
                Err(error) => error.into(),
            },
            Err(error) => error,
        };
        let _closed = self.send_encoded(&self.encode_error(key, is_idempotent, &error)).await;
    }

    async fn confirm(&self, key: Option<&str>, reply: Reply) -> Result<(), ClientError> {
        let Reply { data, entrance } = reply;
        let has_state = data.is_some() && key.is_some();
        let encoding = key.map_or(Encoding::Nothing, |key| {
            self.encode_if_open(|| self.0.encoder.event(Event::Confirmation { key, data: data.as_ref() }))
        });
        // It can be many times as large as its frame, and the client may be slow.
        drop(data);
        match entrance {
            Some(entrance) => Box::pin(entrance.complete(Greeting { encoding: &encoding, has_state })).await,
            None if key.is_some() => self.send_encoded(&encoding).await,
            None => Ok(()),
        }
    }

    fn encode_error(&self, key: Option<&str>, is_idempotent: bool, error: &HandlerError) -> Encoding {
        let failure = Failure::of(error, self.0.has_unkeyed_publish.load(Ordering::Relaxed));
        self.0.encoder.event(Event::Error {
            key,
            message: prefix(self.0.disclose("a client's request has failed", error), MAX_ERROR_LEN),
            is_retryable: failure.is_retryable(is_idempotent),
            code: failure.code,
            is_outcome_unknown: failure.is_outcome_unknown,
        })
    }

    async fn send_encoded(&self, encoding: &Encoding) -> Result<(), ClientError> {
        // First, so that a call that is dropped here has queued nothing.
        coop::spend().await;
        let sent = self.0.until(|state, limits| match state.has_space(Account::Sends, limits) {
            Ok(true) => {
                state.send(encoding);
                Some(Ok(()))
            }
            Ok(false) => None,
            Err(closed) => Some(Err(closed)),
        });
        sent.await
    }

    /// Sets the time until the client's login expires, or `None` if it never does, which is the default.
    ///
    /// The client learns it from an [`Event::Heartbeat`] at once, and can send a new token in time. That arrives as
    /// [`Incoming::Refresh`]: check that the token is valid **and for the same user**, call this again, and reply.
    /// Otherwise the client is closed at the expiry with code 1013, so that it logs in again.
    pub fn set_expiry(&self, remaining: Option<Duration>) {
        let now = self.0.layer.now();
        let expiry = remaining.map(|remaining| now + remaining.min(MAX_LOGIN));
        if self.0.update(|state, _| state.set_expiry(expiry, None)) {
            self.0.send_heartbeat();
        }
    }

    /// Closes the connection after the queued frames. Does nothing if it is closing already.
    ///
    /// `code` tells the client [whether to reconnect](crate::guide::format#close-codes). `reason` is cut to 123 bytes.
    ///
    /// # Errors
    /// Returns [`ClientError::CloseCode`] if the protocol does not allow `code`.
    pub fn close(&self, code: u16, reason: &str) -> Result<(), ClientError> {
        let close = Close::by_handler(code, reason).ok_or(ClientError::CloseCode { given: code })?;
        self.0.update(|state, _| state.close(close));
        Ok(())
    }

    /// Waits until the connection is ending, and returns its close code, or 1006 if it ends without one.
    ///
    /// It is for other tasks, and for a handler that expects no messages.
    ///
    /// # Cancel safety
    /// This method is cancel safe: it only observes state.
    pub async fn closed(&self) -> u16 {
        let (_, code) = self.0.until(|state, _| state.end()).await;
        code
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        // A handle can outlive the client, and would keep the unread messages in the node's memory.
        self.0.0.update(|state, _| state.handle_receiver_drop());
    }
}

impl Deref for Client {
    type Target = ClientHandle;

    fn deref(&self) -> &ClientHandle {
        &self.0
    }
}

impl fmt::Debug for ClientHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("id", self.id()).finish_non_exhaustive()
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
