//! The guarantees of the layer, checked on the events that one user receives.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use tokio::time::Instant;

use crate::peer::{number, text};
use crate::presence::List;

/// The traffic that has been sent.
#[derive(Default)]
pub(super) struct Truth {
    pub(super) has_crash: bool,
    /// The number of broadcasts to `news` that have begun.
    pub(super) news_begun: u64,
    /// The last value of each symbol, and when its broadcast began.
    pub(super) prices: BTreeMap<u64, (u64, Instant)>,
}

/// How often the rare paths have run.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Coverage {
    known_gaps: u64,
    possible_gaps: u64,
    resumes: u64,
    removals: u64,
    closes: u64,
}

impl Coverage {
    pub(super) fn add(&mut self, other: Self) {
        self.known_gaps += other.known_gaps;
        self.possible_gaps += other.possible_gaps;
        self.resumes += other.resumes;
        self.removals += other.removals;
        self.closes += other.closes;
    }

    pub(super) fn assert_complete(self) {
        let counts = [self.known_gaps, self.possible_gaps, self.resumes, self.removals, self.closes];
        assert!(counts.iter().all(|count| *count > 0), "{self:?}");
    }
}

/// The state of the current connection.
#[derive(Default)]
struct Connection {
    /// When the join was confirmed, and the number of the first news that is certain to be owed.
    joined: Option<(Instant, u64)>,
    /// The number that the next news must have, counting those that gaps have reported.
    next_news: Option<u64>,
    /// The news that gaps have reported before the first one has arrived.
    missed_at_first: u64,
    is_removed: bool,
    prices: BTreeMap<u64, u64>,
    has_price_gap: bool,
    list: Option<List>,
}

pub(super) struct Oracle {
    name: String,
    is_fast: bool,
    connection: Connection,
    position: Option<String>,
    chat: Vec<String>,
    confirmed: Vec<String>,
    pub(super) coverage: Coverage,
}

impl Oracle {
    pub(super) fn new(name: String, is_fast: bool) -> Self {
        let connection = Connection::default();
        let coverage = Coverage::default();
        Self { name, is_fast, connection, position: None, chat: Vec::new(), confirmed: Vec::new(), coverage }
    }

    pub(super) fn position(&self) -> Option<&str> {
        self.position.as_deref()
    }

    pub(super) fn handle_connect(&mut self) {
        self.coverage.resumes += u64::from(self.position.is_some());
        self.connection = Connection::default();
    }

    pub(super) fn handle_confirmation(&mut self, message: String) {
        self.confirmed.push(message);
    }

    pub(super) fn handle_close(&mut self, code: u16, truth: &Truth) {
        self.coverage.closes += 1;
        // After a crash, the handlers on that node fail.
        let is_by_a_node = code == 1012 || (code == 1011 && truth.has_crash);
        assert!(
            is_by_a_node || (!self.is_fast && [1006, 1013].contains(&code)),
            "{}: code {code}",
            self.name
        );
    }

    pub(super) fn handle_event(&mut self, event: &Value, truth: &Truth) {
        let Self { name, connection, coverage, .. } = self;
        let room = event["room"].as_str();
        assert!(!(connection.is_removed && room == Some("news")), "{name} was removed: {event}");
        if let Some(position) = event["position"].as_str() {
            self.position = Some(position.to_owned());
        }
        match (event["type"].as_str().unwrap(), room) {
            ("message", Some("news")) => {
                let expected = connection.next_news.unwrap_or(number(event));
                assert_eq!(
                    number(event),
                    expected,
                    "{name}: news are missing without a gap, or out of order"
                );
                connection.next_news = Some(expected + 1);
            }
            ("message", Some("prices")) => {
                let symbol = event["headers"]["symbol"].as_str().unwrap().parse().unwrap();
                assert!(
                    connection.prices.insert(symbol, number(event)) < Some(number(event)),
                    "{name}: {event}"
                );
            }
            ("gap", None) => {
                assert!(truth.has_crash, "{name}: a possible gap without a crash");
                coverage.possible_gaps += 1;
            }
            ("gap", Some(room @ ("news" | "prices"))) => {
                assert!(!self.is_fast, "{name} is fast: {event}");
                coverage.known_gaps += 1;
                let missed = event["missed"].as_u64().unwrap();
                match (room, &mut connection.next_news) {
                    ("news", Some(next)) => *next += missed,
                    ("news", None) => connection.missed_at_first += missed,
                    _ => connection.has_price_gap = true,
                }
            }
            ("history", Some("chat")) => self.chat.push(text(event).to_owned()),
            ("presence", Some("chat")) => {
                connection.list.get_or_insert_default().apply(event);
            }
            ("presence_diff", Some("chat")) => connection.list.as_mut().expect("no snapshot").apply(event),
            ("removed", Some("news")) => {
                coverage.removals += 1;
                connection.is_removed = true;
            }
            ("ok", None) if event["key"] == "join" => {
                connection.joined = Some((Instant::now(), truth.news_begun))
            }
            ("ok", None) | ("following", Some("chat")) => {}
            _ => panic!("{name}: unexpected {event}"),
        }
    }

    /// Checks the state a minute after the last fault. `log` is the history, and `users` are all who are connected.
    pub(super) fn check_end(&self, truth: &Truth, log: &[String], users: &[String]) {
        let Self { name, connection, .. } = self;
        assert_eq!(self.chat, log, "{name} lacks or repeats messages of the history");
        assert_eq!(BTreeSet::from_iter(log).len(), log.len(), "a repeated message was stored twice");
        let own = log.iter().filter(|message| message.starts_with(&format!("{name} ")));
        assert!(own.eq(&self.confirmed), "{name}: the confirmed messages differ from the stored ones");
        assert_eq!(connection.list.as_ref().expect("no snapshot").entries(), users, "{name}");

        let (joined_at, first_owed) = connection.joined.expect("the join is not confirmed");
        if !connection.is_removed {
            let reached = connection.next_news.unwrap_or(first_owed + connection.missed_at_first);
            assert!(reached >= truth.news_begun, "{name}: the last news are missing without a gap");
        }
        for (symbol, (value, sent_at)) in &truth.prices {
            if *sent_at > joined_at && !connection.has_price_gap {
                assert_eq!(connection.prices.get(symbol), Some(value), "{name}: symbol {symbol}");
            }
        }
    }
}
