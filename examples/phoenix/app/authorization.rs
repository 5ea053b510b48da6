//! Decides what a client may do. The server asks [`Policy::authorize`] about every join, broadcast and presence update.

use std::collections::HashMap;
use std::time::{Duration, SystemTime};

use axum::http::{HeaderMap, Uri};
use serde::Deserialize;
use tokio::time::{Instant, timeout};

use super::wire::{Failure, Fields, Payload};
use crate::support::auth::Auth;

/// A request that the policy has not answered after this long is refused.
const POLICY_TIMEOUT: Duration = Duration::from_secs(10);

/// The HTTP request that opened a socket or posted a broadcast.
#[expect(dead_code, reason = "for your policy")]
pub(crate) struct Caller {
    /// The request's URI. For a socket, its query holds the client's `params`.
    pub(crate) uri: Uri,
    pub(crate) headers: HeaderMap,
    /// The first that exists of: a socket's `authToken`, the header `Authorization: Bearer`, and the query's `token` and
    /// `apikey`.
    pub(crate) token: Option<String>,
}

/// A question to the policy.
#[expect(dead_code, reason = "for your policy")]
pub(crate) struct Request<'a> {
    pub(crate) caller: &'a Caller,
    /// The channel's newest `access_token`, if it has one.
    pub(crate) access_token: Option<&'a str>,
    /// The topic, which has the prefix `realtime:` for a Supabase channel.
    pub(crate) topic: &'a str,
    /// Whether the client asks for the private channel. A private channel shares nothing with the public one of the
    /// same topic.
    pub(crate) private: bool,
    /// The presence key that the client chose for the channel. Without one, the server generates a key.
    pub(crate) presence_key: Option<&'a str>,
    pub(crate) action: Action<'a>,
}

impl Request<'_> {
    /// Returns the channel's token, or else the caller's.
    pub(crate) fn token(&self) -> Option<&str> {
        self.access_token.or(self.caller.token.as_deref())
    }
}

#[expect(dead_code, reason = "for your policy")]
pub(crate) enum Action<'a> {
    /// Receive the topic's broadcasts, replay and presence. On a Phoenix topic, a presence key also goes online.
    Join { params: &'a Payload },
    /// Stay in the channel, after its grant has expired or its client has sent a new `access_token`. A refusal closes it.
    Renew,
    /// Broadcast, over a socket or HTTP. Supabase's clients ignore the case of `event`.
    Broadcast { event: &'a str, payload: &'a Payload, is_stored: bool },
    /// Go online in presence, or change the fields there.
    Track { fields: &'a Fields },
}

/// The permission for a request.
pub(crate) struct Grant {
    /// For a join or a renewal: when the server asks again, with [`Action::Renew`]. A time in the past is a refusal.
    pub(crate) expires: Option<Instant>,
}

/// The rights of a token.
#[derive(Clone, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct Account {
    /// The only presence key that the token may use. Without it, the token may use any.
    key: Option<String>,
    /// Forbids broadcasts.
    #[serde(default)]
    read_only: bool,
    /// In the file: seconds since the Unix epoch.
    #[serde(default, rename = "expires_at", deserialize_with = "deserialize_expiry")]
    expires: Option<Instant>,
}

/// Decides each request.
pub(crate) struct Policy(Accounts);

enum Accounts {
    Signed(Auth),
    Listed(HashMap<String, Account>),
}

impl Accounts {
    fn find(&self, token: Option<&str>) -> Result<Account, Failure> {
        match self {
            Self::Signed(auth) => {
                let Some(claims) = auth.identify(token)?.0 else { return Ok(Account::default()) };
                let expires = Instant::now() + claims.remaining();
                Ok(Account { key: Some(claims.sub), read_only: false, expires: Some(expires) })
            }
            Self::Listed(accounts) => {
                let token = token.ok_or("a token is required")?;
                Ok(accounts.get(token).ok_or("the token is unknown")?.clone())
            }
        }
    }
}

impl Policy {
    /// Returns a policy that admits each signed token to all topics, with its user's name as the only presence key. If
    /// `auth` requires no tokens, the policy allows everything.
    pub(crate) fn from_auth(auth: Auth) -> Self {
        Self(Accounts::Signed(auth))
    }

    /// Returns a policy that admits only the listed tokens, each to all topics:
    /// `{ "TOKEN": { "key": "ada", "read_only": true, "expires_at": 1893456000 } }`. All three fields are optional.
    pub(crate) fn from_tokens(json: &str) -> Result<Self, Failure> {
        Ok(Self(Accounts::Listed(serde_json::from_str(json)?)))
    }

    /// AUTHORIZATION GOES HERE. Add your own checks, such as which topics a user may use.
    ///
    /// An error refuses the request, and the client sees its text. A topic's later pushes wait for the answer.
    async fn authorize(&self, request: &Request<'_>) -> Result<Grant, Failure> {
        let account = self.0.find(request.token())?;
        let uses_key = match request.action {
            Action::Broadcast { .. } if account.read_only => return Err("the token may not broadcast".into()),
            Action::Broadcast { .. } => false,
            Action::Join { .. } | Action::Renew => request.presence_key.is_some(),
            Action::Track { .. } => true,
        };
        if uses_key && account.key.as_deref().is_some_and(|key| request.presence_key != Some(key)) {
            return Err("the token may not use this presence key".into());
        }
        Ok(Grant { expires: account.expires })
    }

    /// Asks [`Policy::authorize`], and refuses the request if the answer is late or has already expired.
    pub(super) async fn check(&self, request: Request<'_>) -> Result<Grant, Failure> {
        let answer = timeout(POLICY_TIMEOUT, self.authorize(&request)).await;
        let grant = answer.map_err(|_| "the authorization timed out")??;
        if grant.expires.is_some_and(|expires| expires <= Instant::now()) {
            return Err("the token has expired".into());
        }
        Ok(grant)
    }
}

fn deserialize_expiry<'de, D: serde::Deserializer<'de>>(input: D) -> Result<Option<Instant>, D::Error> {
    let Some(unix_secs) = Option::<u32>::deserialize(input)? else { return Ok(None) };
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    let remaining = Duration::from_secs(unix_secs.into()).saturating_sub(now);
    Ok(Some(Instant::now() + remaining))
}
