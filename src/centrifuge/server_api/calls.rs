//! The methods of the server API.

use std::collections::BTreeMap;

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use serde::Serialize;
use serde_json::value::RawValue;

use super::params::Params;
use super::{COMMAND_BYTES, RUNNING_BYTES};
use crate::centrifuge::messages::{
    Error, HistoryRequest, HistoryResult, PresenceResult, PresenceStatsResult, StreamPosition,
};
use crate::centrifuge::server::{Server, user_group};
use crate::centrifuge::{Encoding, codes, data, queries};
use crate::driver::member::Farewell;
use crate::http_api::bodies::Share;
use crate::http_api::pages::Pages;
use crate::runtime::sync::Mutex;
use crate::websocket::{HandlerError, Refusal, is_close_code, prefix};
use crate::{Group, Muster, Removal};

const MAX_CHANNELS: usize = 100_000;
const CONCURRENT_CHANNELS: usize = 256;
/// The memory that a broadcast's channel and its response take, apart from the name.
const CHANNEL_BYTES: usize = 256;
/// The most bytes of a reason that a close frame holds.
const MAX_REASON_LEN: usize = 123;

/// The result of a method, or its error.
#[derive(Serialize)]
#[serde(untagged)]
enum Outcome {
    Done {},
    Stored { offset: u64, epoch: String },
    Broadcast { responses: Vec<Response> },
    Presence(PresenceResult),
    PresenceStats(PresenceStatsResult),
    History(HistoryResult),
    Failed(Error),
}

#[derive(Serialize)]
#[serde(rename_all = "snake_case")]
enum Response {
    Result(Outcome),
    Error(Error),
}

/// The fields that `publish` and `broadcast` share.
struct Publication {
    payload: Bytes,
    idempotency_key: String,
    skip_history: bool,
}

impl Publication {
    fn parse(mut params: Params<'_>) -> Result<Self, HandlerError> {
        let base64: String = params.take("b64data")?;
        let payload = match (params.take_raw("data").map(RawValue::get), base64.is_empty()) {
            (None, true) => return Err(codes::bad_request("`data` is missing")),
            (Some(json), true) if data::is_json(json.as_bytes()) => json.as_bytes().to_vec(),
            (Some(_), true) => return Err(codes::bad_request("`data` is JSON that not every SDK can parse")),
            (None | Some("null"), false) => {
                BASE64_STANDARD.decode(base64).map_err(|_| codes::bad_request("`b64data` is not base64"))?
            }
            (Some(_), false) => return Err(codes::bad_request("give either `data` or `b64data`")),
        };
        let idempotency_key = params.take("idempotency_key")?;
        let skip_history = params.take("skip_history")?;
        params.finish()?;
        Ok(Self { payload: payload.into(), idempotency_key, skip_history })
    }
}

/// Runs the commands of one request.
#[derive(Clone, Copy)]
pub(super) struct Calls<'a> {
    pub(super) server: &'a Server,
    pub(super) pages: &'a Pages,
    pub(super) share: &'a Mutex<Share>,
}

impl<'a> Calls<'a> {
    /// Runs a command, and returns an object with its result under `key`, or with its error.
    pub(super) async fn reply(self, key: &str, method: &str, params: Option<&RawValue>) -> Bytes {
        let reply = async {
            match self.call(method, params).await {
                Ok(outcome) => BTreeMap::from([(key, outcome)]),
                Err(error) => BTreeMap::from([("error", Outcome::Failed(self.disclose(&error)))]),
            }
        };
        if !is_query(method) {
            return encode(&reply.await);
        }
        let listed = self.pages.list(async { Ok(reply.await) }).await;
        listed.unwrap_or_else(|_| self.error(&overloaded()))
    }

    /// Does the same for a reply that is kept until the request's other commands have ended.
    pub(super) async fn reply_in_list(self, key: &str, method: &str, params: Option<&RawValue>) -> Bytes {
        let reply = self.reply(key, method, params).await;
        if !is_query(method) {
            return reply;
        }
        // It is copied twice. The first copy frees its part of the budget for pages.
        if self.share.lock().grow((3 * reply.len()).saturating_sub(COMMAND_BYTES)).is_err() {
            return self.error(&overloaded());
        }
        Bytes::copy_from_slice(reply.trim_ascii_end())
    }

    pub(super) fn error(self, error: &HandlerError) -> Bytes {
        encode(&Response::Error(self.disclose(error)))
    }

    /// The server API's errors have no field `temporary`.
    fn disclose(self, error: &HandlerError) -> Error {
        Error { temporary: false, ..self.server.disclose(&"server API", error) }
    }

    fn muster(self) -> &'a Muster {
        self.server.sockets.muster()
    }

    async fn call(self, method: &str, params: Option<&RawValue>) -> Result<Outcome, HandlerError> {
        let mut params = Params::parse(params)?;
        match method {
            "publish" => {
                let name: String = params.take("channel")?;
                self.publish(&name, &Publication::parse(params)?).await
            }
            "broadcast" => Box::pin(self.broadcast(params)).await,
            "presence" | "presence_stats" | "history_remove" => {
                Box::pin(self.call_on_channel(method, params)).await
            }
            "history" => Box::pin(self.read_history(params)).await,
            "unsubscribe" => Box::pin(self.unsubscribe(params)).await,
            "disconnect" => Box::pin(self.disconnect(params)).await,
            _ => Err(codes::unsupported(format_args!("the method `{method}`"))),
        }
    }

    async fn publish(self, name: &str, publication: &Publication) -> Result<Outcome, HandlerError> {
        let Publication { payload, idempotency_key: key, skip_history } = publication;
        let Some(history) = self.server.channel(name)?.history else {
            if !key.is_empty() {
                return Err(codes::unsupported("`idempotency_key` on a channel without history"));
            }
            self.muster().broadcast(name, payload.clone()).await?;
            return Ok(Outcome::Done {});
        };
        if *skip_history {
            return Err(codes::unsupported("`skip_history` on a channel with history"));
        }
        let key = Some(key.as_bytes()).filter(|key| !key.is_empty());
        let stored = history.store(name.into(), key, payload.clone().into()).await?;
        Ok(Outcome::Stored {
            offset: stored.published.position.offset(),
            epoch: queries::epoch_text(stored.channel_epoch),
        })
    }

    async fn broadcast(self, mut params: Params<'_>) -> Result<Outcome, HandlerError> {
        let names: Vec<String> = params.take("channels")?;
        if !(1..=MAX_CHANNELS).contains(&names.len()) {
            return Err(codes::bad_request(format_args!("a broadcast has 1 to {MAX_CHANNELS} channels")));
        }
        let publication = Publication::parse(params)?;
        // The next command of a batch can use this part again.
        let mut running = self.share.lock().sibling().map_err(|_| overloaded())?;
        running.grow(names.len().min(CONCURRENT_CHANNELS) * RUNNING_BYTES).map_err(|_| overloaded())?;
        self.share.lock().grow(names.len() * CHANNEL_BYTES).map_err(|_| overloaded())?;
        let responses = stream::iter(0..names.len()).map(|index| self.respond(&names[index], &publication));
        Ok(Outcome::Broadcast { responses: responses.buffered(CONCURRENT_CHANNELS).collect().await })
    }

    async fn respond(self, name: &str, publication: &Publication) -> Response {
        match self.publish(name, publication).await {
            Ok(outcome) => Response::Result(outcome),
            Err(error) => Response::Error(self.disclose(&error)),
        }
    }

    async fn call_on_channel(self, method: &str, mut params: Params<'_>) -> Result<Outcome, HandlerError> {
        let name: String = params.take("channel")?;
        params.finish()?;
        let channel = self.server.channel(&name)?;
        let presence = || queries::presence_of(self.muster(), &name, &channel);
        match method {
            "presence" => Ok(Outcome::Presence(queries::list_presence(presence()?, usize::MAX).await?)),
            "presence_stats" => Ok(Outcome::PresenceStats(queries::count_presence(presence()?).await?)),
            _ => Ok(queries::history_of(&channel)?.clear(&name).await.map(|()| Outcome::Done {})?),
        }
    }

    async fn read_history(self, mut params: Params<'_>) -> Result<Outcome, HandlerError> {
        let mut request = HistoryRequest {
            channel: params.take("channel")?,
            limit: params.take("limit")?,
            since: None,
            reverse: params.take("reverse")?,
        };
        if let Some(since) = params.take_raw("since").filter(|since| since.get() != "null") {
            let mut since = Params::parse(Some(since))?;
            request.since =
                Some(StreamPosition { offset: since.take("offset")?, epoch: since.take("epoch")? });
            since.finish()?;
        }
        params.finish()?;
        let channel = self.server.channel(&request.channel)?;
        Ok(Outcome::History(
            queries::read_history(queries::history_of(&channel)?, &request, Encoding::Json).await?,
        ))
    }

    async fn unsubscribe(self, mut params: Params<'_>) -> Result<Outcome, HandlerError> {
        let name: String = params.take("channel")?;
        let user = self.take_user(params)?;
        if name.is_empty() {
            return Err(codes::unsupported("unsubscribing from all channels; disconnect the user instead"));
        }
        let _known = self.server.channel(&name)?;
        confirm(&self.muster().remove_members(user, name).await?)
    }

    async fn disconnect(self, mut params: Params<'_>) -> Result<Outcome, HandlerError> {
        let mut own = Params::parse(params.take_raw("disconnect"))?;
        let code: u16 = own.take("code")?;
        let reason: String = own.take("reason")?;
        own.finish()?;
        let farewell = match code {
            0 if reason.is_empty() => None,
            _ if is_close_code(code) => {
                Some(Farewell { code, reason: prefix(&reason, MAX_REASON_LEN).to_owned().into() })
            }
            _ => return Err(codes::bad_request("no close frame may carry this `code`")),
        };
        confirm(&self.muster().close_members_with(self.take_user(params)?, farewell).await?)
    }

    /// Takes the last parameter, and returns that user's group.
    fn take_user(self, mut params: Params<'_>) -> Result<Group, HandlerError> {
        let user: String = params.take("user")?;
        params.finish()?;
        let group = user_group(&user);
        if user.is_empty() || group.check(self.muster().max_group_len()).is_err() {
            return Err(codes::bad_request("`user` is missing or too long"));
        }
        Ok(group)
    }
}

fn is_query(method: &str) -> bool {
    matches!(method, "presence" | "presence_stats" | "history")
}

fn encode(reply: &impl Serialize) -> Bytes {
    // Encoding these types cannot fail.
    serde_json::to_vec(reply).unwrap_or_default().into()
}

fn overloaded() -> HandlerError {
    Refusal::new("the server is busy with other requests; try again later").temporary().into()
}

fn confirm(removal: &Removal) -> Result<Outcome, HandlerError> {
    if !removal.missing.is_empty() {
        return Err(Refusal::new("some nodes have not answered; repeat the call").temporary().into());
    }
    Ok(Outcome::Done {})
}
