//! The answer to a request that has succeeded, and the address of any answer.

use serde_json::Value;

use super::{Entrance, Request};

/// The answer to a [`Request`] that has succeeded. The default has no data, and any JSON value converts to one. So does
/// an [`Entrance`], whose rooms the client then enters with this answer.
///
/// # Examples
/// ```
/// use muster_router::websocket::{Client, Request};
/// use serde_json::json;
///
/// async fn answer(client: &Client, request: &Request<String>) {
///     client.reply(request, Ok(json!({ "id": 7 }).into())).await;
/// }
/// ```
#[derive(Debug, Default)]
#[must_use]
pub struct Reply {
    pub(super) data: Option<Value>,
    pub(super) entrance: Option<Entrance>,
}

impl Reply {
    /// Sets the data.
    pub fn with_data(self, data: Value) -> Self {
        Self { data: Some(data), ..self }
    }
}

impl From<Entrance> for Reply {
    fn from(entrance: Entrance) -> Self {
        Self { data: None, entrance: Some(entrance) }
    }
}

impl From<()> for Reply {
    fn from((): ()) -> Self {
        Self::default()
    }
}

impl From<Value> for Reply {
    fn from(data: Value) -> Self {
        Self::default().with_data(data)
    }
}

/// The first argument of [`reply`](super::ClientHandle::reply): a `&`[`Request`], or only its key as a string.
pub trait ReplyTo: sealed::Address {
    /// The result of a success: a [`Reply`] for a request, and `()` for a key.
    type Success: Into<Reply>;
}

impl<T> ReplyTo for &Request<T> {
    type Success = Reply;
}

impl<S: AsRef<str> + ?Sized> ReplyTo for &S {
    type Success = ();
}

mod sealed {
    use crate::websocket::Request;

    pub trait Address {
        fn key(&self) -> &str;

        /// True if repeating the request is known to do no harm.
        fn is_idempotent(&self) -> bool;
    }

    impl<T> Address for &Request<T> {
        fn key(&self) -> &str {
            &self.key
        }

        fn is_idempotent(&self) -> bool {
            Request::is_idempotent(self)
        }
    }

    impl<S: AsRef<str> + ?Sized> Address for &S {
        fn key(&self) -> &str {
            (**self).as_ref()
        }

        fn is_idempotent(&self) -> bool {
            false
        }
    }
}
