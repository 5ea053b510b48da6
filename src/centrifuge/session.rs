//! Runs the commands of a client that has connected.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::codes::{self, MALFORMED, NO_HANDLER};
use super::messages::{
    Command, ConnectRequest, Empty, HistoryRequest, Message, PublishRequest, Reply, RpcRequest,
    SubRefreshRequest, SubscribeRequest,
};
use super::server::Server;
use super::subscriptions::{Subscriptions, TermsTable};
use super::{Ask, Caller, Encoding, Grant, data, info, login, queries};
use crate::BroadcastOptions;
use crate::history::NewMessage;
use crate::types::Group;
use crate::websocket::lanes::{self, Item, JOB_TIMEOUT, Lane, Routed, contain};
use crate::websocket::{ClientHandle, Frame, HandlerError};

/// The time from its arrival within which a connect, a subscribe or an unsubscribe is answered. The SDKs wait 5 s, and
/// JavaScript then drops the connection.
pub(super) const ANSWER_TIME: Duration = Duration::from_secs(4);
/// Python's WebSocket library closes the connection at a larger message.
const MAX_PRESENCE_BYTES: usize = 1 << 20;

/// The one request of a command.
pub(super) enum Request {
    Connect(Box<ConnectRequest>),
    Refresh(String),
    Subscribe(Box<SubscribeRequest>),
    SubRefresh(SubRefreshRequest),
    Unsubscribe(String),
    Publish(PublishRequest),
    Read(Query),
    Rpc(RpcRequest),
    Send(Bytes),
}

/// A request whose reply can be large.
pub(super) enum Query {
    History(Box<HistoryRequest>),
    Presence(String),
    PresenceStats(String),
}

impl Request {
    /// Returns `None` for a pong.
    pub(super) fn of(command: Command) -> Result<Option<Self>, HandlerError> {
        let id = command.id;
        let request = match command {
            Command { send: Some(send), .. } => return Ok(Some(Self::Send(send.data))),
            Command { connect: Some(connect), .. } => Self::Connect(Box::new(connect)),
            Command { refresh: Some(refresh), .. } => Self::Refresh(refresh.token),
            Command { subscribe: Some(subscribe), .. } => Self::Subscribe(Box::new(subscribe)),
            Command { sub_refresh: Some(refresh), .. } => Self::SubRefresh(refresh),
            Command { unsubscribe: Some(request), .. } => Self::Unsubscribe(request.channel),
            Command { publish: Some(publish), .. } => Self::Publish(publish),
            Command { history: Some(history), .. } => Self::Read(Query::History(Box::new(history))),
            Command { presence: Some(request), .. } => Self::Read(Query::Presence(request.channel)),
            Command { presence_stats: Some(request), .. } => {
                Self::Read(Query::PresenceStats(request.channel))
            }
            Command { rpc: Some(rpc), .. } => Self::Rpc(rpc),
            Command { id: 0, .. } => return Ok(None),
            Command { .. } => return Err("the command has no known request".into()),
        };
        if id == 0 {
            return Err("the command has no id".into());
        }
        if request.channel() == Some("") {
            return Err("the command has no channel".into());
        }
        Ok(Some(request))
    }

    fn channel(&self) -> Option<&str> {
        match self {
            Self::Subscribe(request) => Some(&request.channel),
            Self::SubRefresh(SubRefreshRequest { channel, .. })
            | Self::Unsubscribe(channel)
            | Self::Publish(PublishRequest { channel, .. }) => Some(channel),
            Self::Read(query) => Some(query.channel()),
            Self::Connect(_) | Self::Refresh(_) | Self::Rpc(_) | Self::Send(_) => None,
        }
    }

    fn route(self, id: u32) -> Routed<(u32, Self)> {
        let lane = match (&self, self.channel()) {
            (_, Some(channel)) => Lane::Room(channel.into()),
            (Self::Refresh(_), _) => Lane::Login,
            (Self::Send(_), _) => Lane::Number(0),
            _ => Lane::Number(id),
        };
        let max_wait = matches!(self, Self::Subscribe(_) | Self::Unsubscribe(_)).then_some(ANSWER_TIME);
        Routed { request: (id, self), lane, max_wait }
    }
}

impl Query {
    fn channel(&self) -> &str {
        match self {
            Self::History(request) => &request.channel,
            Self::Presence(channel) | Self::PresenceStats(channel) => channel,
        }
    }
}

/// Returns the id and the request of an item, or `None` if it needs no work. Closes the client if it is malformed.
pub(super) fn decode(client: &ClientHandle, encoding: Encoding, item: &Frame) -> Option<(u32, Request)> {
    let decoded = encoding.decode(item.as_bytes()).and_then(|command| {
        let Some(command) = command else { return Ok(None) };
        let id = command.id;
        Ok(Request::of(command)?.map(|request| (id, request)))
    });
    decoded.unwrap_or_else(|error| {
        client.log_invalid_message(&*error);
        codes::close(client, &MALFORMED);
        None
    })
}

pub(super) struct Session {
    pub(super) server: Arc<Server>,
    pub(super) caller: Caller,
    /// The server-side subscriptions of the client's identity.
    pub(super) granted_channels: BTreeSet<String>,
    pub(super) terms: TermsTable,
    /// Held from before a query's fetch until its reply is queued, so that a client that does not read costs one reply.
    query_turn: tokio::sync::Mutex<()>,
}

impl Session {
    pub(super) fn new(server: Arc<Server>, caller: Caller, granted_channels: BTreeSet<String>) -> Self {
        Self {
            server,
            caller,
            granted_channels,
            terms: TermsTable::default(),
            query_turn: Default::default(),
        }
    }

    pub(super) async fn run(&self) {
        let client = self.caller.client();
        let decode = |item: &Frame| {
            let (id, request) = decode(client, self.caller.encoding(), item)?;
            Some(request.route(id))
        };
        lanes::run(client, decode, |item| self.handle(item)).await;
    }

    /// The futures are boxed, so that no command pays for the size of another.
    async fn handle(&self, item: Item<(u32, Request)>) {
        let client = self.caller.client();
        let ((id, request), waited) = match item {
            Item::Request(request, waited) => (request, waited),
            Item::Notice(group, notice) => {
                return Box::pin(Subscriptions(self).handle_notice(group, notice)).await;
            }
        };
        let result = match request {
            Request::Connect(_) => return codes::close(client, &MALFORMED),
            Request::Send(data) => return Box::pin(self.handle_message(data)).await,
            Request::Subscribe(request) => {
                Box::pin(Subscriptions(self).subscribe(id, request, ANSWER_TIME.saturating_sub(waited))).await
            }
            Request::Read(query) => Box::pin(self.query(id, query)).await,
            Request::Unsubscribe(channel) => {
                Subscriptions(self).leave(&channel.into());
                Box::pin(self.answer(id, |reply| reply.unsubscribe = Some(Empty {}))).await
            }
            Request::Publish(request) => Box::pin(self.publish(id, request)).await,
            Request::Refresh(token) => Box::pin(self.refresh(id, token)).await,
            Request::SubRefresh(request) => Box::pin(Subscriptions(self).refresh(id, request)).await,
            Request::Rpc(request) => Box::pin(self.call(id, request)).await,
        };
        if let Err(error) = result {
            let error = self.server.disclose(client.id(), &error);
            let _closed = Box::pin(self.answer(id, |reply| reply.error = Some(error))).await;
        }
    }

    /// Sends the reply that `fill` has given its result.
    pub(super) fn answer<F: FnOnce(&mut Reply)>(
        &self,
        id: u32,
        fill: F,
    ) -> impl Future<Output = Result<(), HandlerError>> + use<'_, F> {
        let mut reply = Reply { id, ..Reply::default() };
        fill(&mut reply);
        let sent = self.caller.reply(reply);
        async { Ok(sent.await?) }
    }

    pub(super) fn encode(&self, id: u32, fill: impl FnOnce(&mut Reply)) -> Frame {
        let mut reply = Reply { id, ..Reply::default() };
        fill(&mut reply);
        self.caller.encoding().frame([reply])
    }

    pub(super) async fn authorize(&self, channel: &str, ask: Ask<'_>) -> Result<Grant, HandlerError> {
        self.server.application.authorize(&self.caller, channel, ask).await
    }

    async fn refresh(&self, id: u32, token: String) -> Result<(), HandlerError> {
        match contain(self.caller.client(), JOB_TIMEOUT, pin!(login::refresh(self, &token))).await? {
            Some(result) => self.answer(id, |reply| reply.refresh = Some(result)).await,
            None => Ok(()),
        }
    }

    async fn publish(&self, id: u32, request: PublishRequest) -> Result<(), HandlerError> {
        contain(self.caller.client(), JOB_TIMEOUT, pin!(self.send_to_channel(request))).await?;
        self.answer(id, |reply| reply.publish = Some(Empty {})).await
    }

    async fn send_to_channel(&self, request: PublishRequest) -> Result<(), HandlerError> {
        let PublishRequest { channel: name, data, r#type } = request;
        let channel = self.server.channel(&name)?;
        if r#type != 0 {
            return Err(codes::unsupported("maps"));
        }
        if data.is_empty() || !(channel.is_binary || data::is_json(&data)) {
            return Err(codes::bad_request("the data is missing or not JSON"));
        }
        let data = self.authorize(&name, Ask::Publish { data: &data }).await?.data.unwrap_or(data);
        let group = Group::from(name);
        let info = self.caller.info(self.terms.info(&group)).to_json()?;
        let client = self.caller.client();
        match &channel.history {
            Some(history) => {
                let message = NewMessage::new(data).header(info::HEADER, info);
                client.publish(history, group, message).await?
            }
            None => {
                let options = BroadcastOptions::default().header(info::HEADER, info);
                client.broadcast_with(group, data, options).await?;
            }
        }
        Ok(())
    }

    async fn query(&self, id: u32, query: Query) -> Result<(), HandlerError> {
        let client = self.caller.client();
        let (frame, _turn) = contain(client, JOB_TIMEOUT, pin!(self.fetch(id, &query))).await?;
        Ok(client.send(frame).await?)
    }

    async fn fetch(
        &self,
        id: u32,
        query: &Query,
    ) -> Result<(Frame, tokio::sync::MutexGuard<'_, ()>), HandlerError> {
        let name = query.channel();
        let channel = self.server.channel(name)?;
        let begin = async |ask| {
            let _grant = self.authorize(name, ask).await?;
            let turn = self.query_turn.lock().await;
            self.caller.client().until_sendable().await?;
            Ok::<_, HandlerError>(turn)
        };
        let presence = || queries::presence_of(self.server.sockets.muster(), name, &channel);
        match query {
            Query::History(request) => {
                let history = queries::history_of(&channel)?;
                let turn = begin(Ask::History).await?;
                let result = queries::read_history(history, request, self.caller.encoding()).await?;
                Ok((self.encode(id, |reply| reply.history = Some(result)), turn))
            }
            Query::Presence(_) => {
                let presence = presence()?;
                let turn = begin(Ask::Presence).await?;
                let result = queries::list_presence(presence, MAX_PRESENCE_BYTES).await?;
                let frame = self.encode(id, |reply| reply.presence = Some(result));
                if frame.as_bytes().len() > MAX_PRESENCE_BYTES {
                    return Err(codes::limit_exceeded());
                }
                Ok((frame, turn))
            }
            Query::PresenceStats(_) => {
                let presence = presence()?;
                let turn = begin(Ask::Presence).await?;
                let result = queries::count_presence(presence).await?;
                Ok((self.encode(id, |reply| reply.presence_stats = Some(result)), turn))
            }
        }
    }

    async fn call(&self, id: u32, request: RpcRequest) -> Result<(), HandlerError> {
        let call = async { self.server.application.rpc(&self.caller, &request.method, request.data).await };
        let data = contain(self.caller.client(), JOB_TIMEOUT, pin!(call)).await?;
        self.answer(id, |reply| reply.rpc = Some(Message { data })).await
    }

    async fn handle_message(&self, data: Bytes) {
        let client = self.caller.client();
        let call = async { self.server.application.message(&self.caller, data).await };
        match contain(client, JOB_TIMEOUT, pin!(call)).await {
            Ok(()) => {}
            Err(error) if codes::is_not_available(&error) => codes::close(client, &NO_HANDLER),
            Err(error) => drop(self.server.disclose(client.id(), &error)),
        }
    }
}
