//! The messages that a client exchanges with each kind of server.
//!
//! A text is `@`, its number in 12 digits, and `x` up to 100 bytes. A server may deliver it inside any wrapper.

use anyhow::{Context, Result, ensure};

const MARK: u8 = b'@';
const DIGITS: usize = 12;
const TEXT_BYTES: usize = 100;
const PADDING: [u8; TEXT_BYTES - 1 - DIGITS] = [b'x'; _];

#[derive(Clone, Copy)]
pub enum Protocol {
    Rooms,
    History,
    SocketIo,
}

#[derive(Debug, PartialEq)]
pub enum Event<'a> {
    Joined,
    Text {
        number: u32,
        position: Option<&'a str>,
    },
    /// A heartbeat that the client must answer.
    Ping {
        answer: &'static str,
    },
    /// For example, the confirmation of a client's own text.
    Other,
}

impl Protocol {
    pub fn path(self, room: usize) -> String {
        match self {
            Self::Rooms => format!("/rooms/r{room}"),
            Self::History => format!("/history/r{room}"),
            Self::SocketIo => format!("/socket.io/?EIO=4&transport=websocket&room=r{room}"),
        }
    }

    /// Returns the message that a client must send after the handshake.
    pub fn first_message(self) -> Option<&'static str> {
        match self {
            Self::Rooms | Self::History => None,
            Self::SocketIo => Some("40"),
        }
    }

    pub fn encode_text(self, number: usize) -> String {
        let start = format!("@{number:0DIGITS$}");
        let text = format!("{start:x<TEXT_BYTES$}");
        match self {
            Self::Rooms | Self::History => text,
            Self::SocketIo => format!(r#"42["text","{text}"]"#),
        }
    }

    pub fn decode(self, message: &[u8]) -> Result<Event<'_>> {
        let Some(at) = message.iter().position(|byte| *byte == MARK) else {
            return Ok(self.decode_control(message));
        };
        let quoted = || String::from_utf8_lossy(message);
        let number =
            text_number(&message[at + 1..]).with_context(|| format!("damaged text: {}", quoted()))?;
        let mut position = None;
        if let Self::History = self {
            position = text_position(message);
            ensure!(position.is_some(), "text without a position: {}", quoted());
        }
        Ok(Event::Text { number, position })
    }

    fn decode_control(self, message: &[u8]) -> Event<'static> {
        match self {
            Self::Rooms | Self::History if is_greeting(message) => Event::Joined,
            Self::SocketIo if message.starts_with(b"40") => Event::Joined,
            Self::SocketIo if message == b"2" => Event::Ping { answer: "3" },
            _ => Event::Other,
        }
    }
}

fn is_greeting(message: &[u8]) -> bool {
    str::from_utf8(message).is_ok_and(|message| message.contains(r#""joined":"#))
}

/// Returns the number of the text whose mark precedes `bytes`, if that text is intact.
fn text_number(bytes: &[u8]) -> Option<u32> {
    let (digits, rest) = bytes.split_at_checked(DIGITS)?;
    if !rest.starts_with(&PADDING) {
        return None;
    }
    str::from_utf8(digits).ok()?.parse().ok()
}

fn text_position(message: &[u8]) -> Option<&str> {
    let (_, rest) = str::from_utf8(message).ok()?.split_once(r#""position":""#)?;
    let (position, _) = rest.split_once('"')?;
    Some(position)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_is_found_inside_a_wrapper() {
        let text = Protocol::History.encode_text(42);
        assert_eq!(text.len(), 100);
        let message = format!(r#"{{"text":"{text}","position":"17-0"}}"#);
        let event = Protocol::History.decode(message.as_bytes()).unwrap();
        assert_eq!(event, Event::Text { number: 42, position: Some("17-0") });
    }

    #[test]
    fn a_truncated_text_is_an_error() {
        let text = Protocol::Rooms.encode_text(42);
        for length in 1..text.len() {
            let error = Protocol::Rooms.decode(&text.as_bytes()[..length]).unwrap_err();
            assert!(error.to_string().starts_with("damaged text"), "{error}");
        }
    }

    #[test]
    fn a_stored_text_needs_a_position() {
        let text = Protocol::History.encode_text(42);
        let error = Protocol::History.decode(text.as_bytes()).unwrap_err();
        assert!(error.to_string().starts_with("text without a position"), "{error}");
    }
}
