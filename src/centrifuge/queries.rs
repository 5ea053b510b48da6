//! Reads a channel's history and presence, for a client or for a backend.

use super::messages::{ClientInfo, HistoryRequest, HistoryResult, PresenceResult, PresenceStatsResult};
use super::{Channel, Encoding, codes, pushes};
use crate::Muster;
use crate::history::{Excerpt, History, PageLimit, Range};
use crate::presence::Presence;
use crate::websocket::HandlerError;

/// The most that one reply holds of a history. That of a `history` call can instead hold one larger message.
pub(super) const PAGE: PageLimit = PageLimit { messages: 300, bytes: 256 << 10 };

/// An entry of a presence list has its client's ID twice.
const MIN_ENTRY_BYTES: usize = 32;

pub(super) fn epoch_text(epoch: u64) -> String {
    format!("{epoch:016x}")
}

/// Returns `None` for a text that this server has not given out.
pub(super) fn parse_epoch(text: &str) -> Option<u64> {
    u64::from_str_radix(text, 16).ok().filter(|epoch| epoch_text(*epoch) == text)
}

pub(super) fn history_of(channel: &Channel) -> Result<&History, HandlerError> {
    channel.history.as_ref().ok_or_else(codes::not_available)
}

pub(super) fn presence_of(muster: &Muster, name: &str, channel: &Channel) -> Result<Presence, HandlerError> {
    if channel.has_presence { Ok(muster.presence(name)) } else { Err(codes::not_available()) }
}

pub(super) async fn read_history(
    history: &History,
    request: &HistoryRequest,
    encoding: Encoding,
) -> Result<HistoryResult, HandlerError> {
    let is_reverse = request.reverse;
    let range = match &request.since {
        None => Range { offset: if is_reverse { u64::MAX } else { 0 }, epoch: None, is_reverse },
        Some(since) if is_reverse && since.offset == 0 => {
            return Err(codes::bad_request("no message is before offset 0"));
        }
        Some(since) if since.epoch.is_empty() => Range { offset: since.offset, epoch: None, is_reverse },
        Some(since) => {
            let epoch = parse_epoch(&since.epoch).ok_or_else(codes::unrecoverable)?;
            Range { offset: since.offset, epoch: Some(epoch), is_reverse }
        }
    };
    let messages = usize::try_from(request.limit).unwrap_or(usize::MAX).min(PAGE.messages);
    let excerpt =
        history.excerpt(&request.channel.as_str().into(), range, PageLimit { messages, ..PAGE }).await?;
    let Excerpt { messages, end } = excerpt.ok_or_else(codes::unrecoverable)?;
    let publications = messages.iter().map(|message| pushes::stored(encoding, message)).collect();
    Ok(HistoryResult { publications, epoch: epoch_text(end.epoch), offset: end.offset })
}

/// Fails if the entries have more than `max_bytes`. It decides that before it parses any of them.
pub(super) async fn list_presence(
    presence: Presence,
    max_bytes: usize,
) -> Result<PresenceResult, HandlerError> {
    let snapshot = presence.list_up_to(max_bytes / MIN_ENTRY_BYTES).await?;
    let entries = snapshot.ok_or_else(codes::limit_exceeded)?.entries;
    if entries.iter().map(|entry| entry.key().len() + entry.meta().len()).sum::<usize>() > max_bytes {
        return Err(codes::limit_exceeded());
    }
    let infos = entries.iter().map(ClientInfo::of_entry);
    Ok(PresenceResult { presence: infos.map(|info| (info.client.clone(), info)).collect() })
}

pub(super) async fn count_presence(presence: Presence) -> Result<PresenceStatsResult, HandlerError> {
    let count = presence.count().await?;
    let [num_clients, num_users] =
        [count.entries, count.keys].map(|count| count.try_into().unwrap_or(u32::MAX));
    Ok(PresenceStatsResult { num_clients, num_users })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// SDKs keep this text, and resume with it after an upgrade.
    #[test]
    fn golden_text_of_an_epoch() {
        assert_eq!(epoch_text(0x0102_0304_0506_07ab), "01020304050607ab");
        assert_eq!(parse_epoch("01020304050607ab"), Some(0x0102_0304_0506_07ab));
    }
}
