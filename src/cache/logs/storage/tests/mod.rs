use bytes::Bytes;

use super::*;
use crate::cache::logs::operation::{Addition, Message, Receipt, Removal, Restart};
use crate::cache::logs::{Content, Headers, Mark, MessageId, Segment};

mod heap;
mod model;

const NEVER: Time = Time(i64::MAX);

fn message_id(number: u64) -> MessageId {
    MessageId(xxhash_rust::xxh3::xxh3_64(&number.to_le_bytes()).to_le_bytes())
}

fn plain(payload: Bytes) -> Content {
    Content { payload, headers: Headers::default(), former: None }
}
