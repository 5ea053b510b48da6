//! An error response, and its status for each error of the library.

use std::fmt::Display;

use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use serde_json::{Value, json};

#[cfg(feature = "presence")]
use crate::presence::PresenceError;
use crate::{BroadcastError, CountError, GroupsError, NameError, RemovalError};
#[cfg(feature = "history")]
use crate::{cache::Applied, history::HistoryError};

/// A long cause keeps this many characters at each end. A decoder's error can repeat its whole input.
const CAUSE_END_CHARS: usize = 200;
const RETRY_AFTER_SECS: &str = "1";

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Malformed,
    Unauthorized,
    NotFound,
    WrongMethod {
        allowed: String,
    },
    Timeout,
    #[cfg(feature = "history")]
    Conflict,
    TooLarge,
    Compressed,
    Unavailable,
}

#[derive(Debug)]
pub(crate) struct Failure {
    kind: Kind,
    cause: String,
    may_have_applied: bool,
    /// Further fields of the answer.
    fields: Vec<(&'static str, Value)>,
}

impl Failure {
    /// Creates the error of a call that has had no effect.
    pub(crate) fn new(kind: Kind, cause: impl Display) -> Self {
        Self { kind, cause: shortened(cause.to_string()), may_have_applied: false, fields: Vec::new() }
    }

    /// Creates the error of a call that may have taken effect.
    pub(super) fn interrupted(cause: impl Display) -> Self {
        Self { may_have_applied: true, ..Self::new(Kind::Unavailable, cause) }
    }

    #[cfg(feature = "history")]
    pub(super) fn with_field(mut self, name: &'static str, value: impl Into<Value>) -> Self {
        self.fields.push((name, value.into()));
        self
    }

    /// Names the message of a batch that has caused the error.
    pub(super) fn at_index(self, index: usize) -> Self {
        Self { cause: format!("the message at index {index}: {}", self.cause), ..self }
    }
}

fn shortened(cause: String) -> String {
    let mut offsets = cause.char_indices().map(|(offset, _)| offset);
    match (offsets.nth(CAUSE_END_CHARS), offsets.nth_back(CAUSE_END_CHARS)) {
        (Some(cut_from), Some(cut_to)) => format!("{} ... {}", &cause[..cut_from], &cause[cut_to..]),
        _ => cause,
    }
}

pub(super) fn json_line(value: &Value) -> String {
    format!("{value}\n")
}

pub(super) fn json_response(status: StatusCode, body: impl Into<Bytes>) -> Response {
    let headers = [
        (header::CONTENT_TYPE, "application/json"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::CACHE_CONTROL, "no-store"),
    ];
    (status, headers, body.into()).into_response()
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        let (status, code) = match self.kind {
            Kind::Malformed => (StatusCode::BAD_REQUEST, "malformed"),
            Kind::Unauthorized => (StatusCode::UNAUTHORIZED, "unauthorized"),
            Kind::NotFound => (StatusCode::NOT_FOUND, "not_found"),
            Kind::WrongMethod { .. } => (StatusCode::METHOD_NOT_ALLOWED, "wrong_method"),
            Kind::Timeout => (StatusCode::REQUEST_TIMEOUT, "timeout"),
            #[cfg(feature = "history")]
            Kind::Conflict => (StatusCode::CONFLICT, "conflict"),
            Kind::TooLarge => (StatusCode::PAYLOAD_TOO_LARGE, "too_large"),
            Kind::Compressed => (StatusCode::UNSUPPORTED_MEDIA_TYPE, "compressed"),
            Kind::Unavailable => (StatusCode::SERVICE_UNAVAILABLE, "unavailable"),
        };
        let mut body =
            json!({ "error": code, "cause": self.cause, "may_have_applied": self.may_have_applied });
        for (name, value) in self.fields {
            body[name] = value;
        }
        let advice = match &self.kind {
            Kind::Unauthorized => Some([(header::WWW_AUTHENTICATE, "Bearer")]),
            Kind::WrongMethod { allowed } => Some([(header::ALLOW, allowed.as_str())]),
            Kind::Compressed => Some([(header::ACCEPT_ENCODING, "identity")]),
            Kind::Unavailable => Some([(header::RETRY_AFTER, RETRY_AFTER_SECS)]),
            Kind::Malformed | Kind::NotFound | Kind::Timeout | Kind::TooLarge => None,
            #[cfg(feature = "history")]
            Kind::Conflict => None,
        };
        (advice, json_response(status, json_line(&body))).into_response()
    }
}

impl From<NameError> for Failure {
    fn from(error: NameError) -> Self {
        Self::new(Kind::Malformed, error)
    }
}

impl From<BroadcastError> for Failure {
    fn from(error: BroadcastError) -> Self {
        match error {
            BroadcastError::Name(error) => error.into(),
            BroadcastError::PayloadTooLarge { .. }
            | BroadcastError::HeadersTooLarge { .. }
            | BroadcastError::TooManyGroups { .. } => Self::new(Kind::TooLarge, error),
            BroadcastError::Interrupted | BroadcastError::NodeLost { .. } => Self::interrupted(error),
            BroadcastError::Stopped
            | BroadcastError::Busy
            | BroadcastError::NoSuchNode { .. }
            | BroadcastError::NoPeer
            | BroadcastError::Superseded { .. }
            | BroadcastError::Unsupported { .. } => Self::new(Kind::Unavailable, error),
        }
    }
}

impl From<CountError> for Failure {
    fn from(error: CountError) -> Self {
        match error {
            CountError::Name(error) => error.into(),
            CountError::Stopped | CountError::NoPeer => Self::new(Kind::Unavailable, error),
        }
    }
}

impl From<GroupsError> for Failure {
    fn from(error: GroupsError) -> Self {
        match error {
            GroupsError::Name(error) => error.into(),
            GroupsError::NeedsUpgrade { .. } | GroupsError::NotSettled { .. } | GroupsError::Stopped => {
                Self::new(Kind::Unavailable, error)
            }
        }
    }
}

impl From<RemovalError> for Failure {
    fn from(error: RemovalError) -> Self {
        match error {
            RemovalError::Name(error) => error.into(),
            RemovalError::Interrupted => Self::interrupted(error),
            RemovalError::NotSettled { .. } | RemovalError::Superseded | RemovalError::Stopped => {
                Self::new(Kind::Unavailable, error)
            }
        }
    }
}

#[cfg(feature = "presence")]
impl From<PresenceError> for Failure {
    fn from(error: PresenceError) -> Self {
        // The group is the only argument of a list or a count.
        if let PresenceError::Name(error) = error {
            error.into()
        } else {
            Self::new(Kind::Unavailable, error)
        }
    }
}

#[cfg(feature = "history")]
impl From<HistoryError> for Failure {
    fn from(error: HistoryError) -> Self {
        let kind = match error {
            HistoryError::Name(_)
            | HistoryError::KeyLength { .. }
            | HistoryError::MalformedPosition(_)
            | HistoryError::ForeignPosition { .. } => Kind::Malformed,
            HistoryError::PayloadTooLarge { .. }
            | HistoryError::HeadersTooLarge { .. }
            | HistoryError::BatchSize { .. } => Kind::TooLarge,
            HistoryError::Conflict { end } => {
                let failure = Self::new(Kind::Conflict, error);
                return failure.with_field("position", end.to_string()).with_field("offset", end.offset());
            }
            HistoryError::Config(_)
            | HistoryError::TooManyKeys
            | HistoryError::TooManyGroups
            | HistoryError::Superseded
            | HistoryError::Join(_)
            | HistoryError::Cache(_) => Kind::Unavailable,
        };
        Self { may_have_applied: error.applied() != Applied::No, ..Self::new(kind, error) }
    }
}
