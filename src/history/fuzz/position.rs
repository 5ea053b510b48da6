//! The fuzz target for positions, which resumes from them on a running node.

use std::error::Error;
use std::sync::LazyLock;
use std::time::Duration;

use tokio::runtime::{Builder, Runtime};

use crate::cache::logs::{BATCH_LEN, Mark};
use crate::history::{History, HistoryConfig, HistoryError, HistoryEvent, Position, ResetCause, Start};
use crate::muster::Muster;
use crate::transport::memory::Network;

/// The `max_messages` of three rounds of publishing, each of which has an epoch of its own.
const LIMITS: [usize; 3] = [4, 8, 2 * BATCH_LEN];
/// The name of each group, and the number of messages that it gets in each round.
const GROUPS: [(&str, [usize; 3]); 4] = [
    ("empty", [0; 3]),
    ("trimmed", [6, 6, 0]),
    ("epochs gone", [6, 20, 1]),
    ("two pages", [2, 3, BATCH_LEN]),
];
/// A resumption that takes longer counts as a hang. No timer runs in one that works.
const HANG: Duration = Duration::from_secs(30);

/// All inputs share one node, and none changes its messages.
static FIXTURE: LazyLock<Result<(Runtime, Fixture), String>> = LazyLock::new(|| {
    let runtime = Builder::new_current_thread().enable_time().build().map_err(|error| error.to_string())?;
    let fixture = runtime.block_on(Fixture::start()).map_err(|error| error.to_string())?;
    Ok((runtime, fixture))
});

/// Fuzzes the parser of positions, and `subscribe` and `read` from a parsed one.
///
/// The first byte selects the group, whether it already has a subscriber, and the form of the rest: text, or
/// an epoch and an offset that get the group's tag and a valid checksum. A retained position must yield
/// exactly the later messages. Any other must yield a reset first, or an error if it is of another group.
pub fn history_position(input: &[u8]) -> bool {
    let Some((&mode, rest)) = input.split_first() else { return false };
    assert_eq!(FIXTURE.as_ref().err(), None, "the node must start");
    let Ok((runtime, Fixture { history, logs, .. })) = &*FIXTURE else { return false };
    let log = &logs[usize::from(mode) % logs.len()];
    let text = match mode & 4 {
        0 => String::from_utf8_lossy(rest).into_owned(),
        _ => log.forge(mode, rest).to_string(),
    };
    let Ok(position) = text.parse::<Position>() else {
        assert_eq!(mode & 4, 0, "a displayed position must parse");
        return false;
    };
    assert_eq!(position.to_string(), text, "the text must be canonical");
    let resume = async {
        let _other = match mode & 8 {
            0 => None,
            _ => Some(history.subscribe(log.group, Start::Now).await?),
        };
        log.subscribe(history, position).await?;
        log.read(history, position).await
    };
    let result = runtime.block_on(async { tokio::time::timeout(HANG, resume).await });
    match position.tag == log.end().tag {
        true => assert!(matches!(result, Ok(Ok(()))), "{result:?}"),
        false => assert!(matches!(result, Ok(Err(HistoryError::ForeignPosition { .. }))), "{result:?}"),
    }
    true
}

struct Fixture {
    _muster: Muster,
    history: History,
    logs: Vec<Log>,
}

impl Fixture {
    async fn start() -> Result<Self, Box<dyn Error>> {
        let network = Network::new();
        let start = |name| Muster::builder("fuzz").transport(network.node(name)).start();
        let muster = start("a").await?;
        let config = HistoryConfig::new("fuzz").max_age(Duration::from_secs(365 * 86_400));
        let history = muster.history(config.clone()).await?;
        let mut logs = Vec::new();
        for (group, _) in GROUPS {
            logs.push(Log {
                group,
                positions: vec![history.read(group, Start::Now, 0).await?.next],
                gone: 0,
            });
        }
        for (round, limit) in LIMITS.into_iter().enumerate() {
            // A node that joins and leaves changes the replicas, so the next messages have new epochs.
            let visitor = start("b").await?;
            visitor.until_ready(HANG).await?;
            visitor.history(config.clone()).await?.until_ready(HANG).await?;
            visitor.graceful_shutdown(HANG).await?;
            // As after a restart with another limit.
            history.0.cache.set_retention(config.clone().max_messages(limit).retention());
            for (log, (group, counts)) in logs.iter_mut().zip(GROUPS) {
                for _ in 0..counts[round] {
                    log.positions.push(history.publish(group, log.positions.len().to_string()).await?);
                    log.gone = log.gone.max(log.end().offset().saturating_sub(limit as u64));
                }
            }
        }
        Ok(Self { _muster: muster, history, logs })
    }
}

/// What was published to one group. Each payload is its offset in decimal.
struct Log {
    group: &'static str,
    /// By offset, from 0.
    positions: Vec<Position>,
    /// The number of trimmed messages.
    gone: u64,
}

impl Log {
    fn end(&self) -> Position {
        self.positions[self.positions.len() - 1]
    }

    /// Builds a position of this group from an epoch and an offset in `bytes`. Real epochs are too random to guess, so
    /// `mode` can make the first number select the epoch of an issued position.
    fn forge(&self, mode: u8, bytes: &[u8]) -> Position {
        let field = |at| bytes.iter().skip(at).take(8).rfold(0, |sum, byte| (sum << 8) | u64::from(*byte));
        let epoch = match mode & 16 {
            0 => self.positions[field(0) as usize % self.positions.len()].epoch(),
            _ => field(0),
        };
        Position { mark: Mark { epoch, offset: field(8) }, ..self.end() }
    }

    fn was_issued(&self, position: Position) -> bool {
        usize::try_from(position.offset()).is_ok_and(|offset| self.positions.get(offset) == Some(&position))
    }

    /// Checks that `event` may follow `at`, and returns its position.
    fn check(&self, at: Position, event: &HistoryEvent) -> Position {
        let continues = self.was_issued(at) && at.offset() >= self.gone;
        assert!(self.was_issued(event.position()), "{event:?} has an unknown position");
        match event {
            HistoryEvent::Message(message) => {
                assert!(continues, "no reset between {at:?} and {message:?}");
                assert_eq!(message.position().offset(), at.offset() + 1);
                assert_eq!(*message.payload(), message.position().offset().to_string());
            }
            HistoryEvent::Reset(reset) => {
                assert!(!continues && reset.position() != at, "needless {reset:?} at {at:?}");
                assert!(!self.was_issued(at) || reset.cause() == ResetCause::Trimmed, "{at:?} was not lost");
            }
        }
        event.position()
    }

    async fn subscribe(&self, history: &History, mut at: Position) -> Result<(), HistoryError> {
        let mut subscription = history.subscribe(self.group, Start::After(at)).await?;
        while at != self.end()
            && let Some(event) = subscription.recv().await
        {
            at = self.check(at, &event);
        }
        assert_eq!(subscription.position(), self.end(), "the subscription must reach the end");
        Ok(())
    }

    async fn read(&self, history: &History, at: Position) -> Result<(), HistoryError> {
        let page = history.read(self.group, Start::After(at), usize::MAX).await?;
        let messages = page.messages.into_iter().map(HistoryEvent::Message);
        let events = page.reset.map(HistoryEvent::Reset).into_iter().chain(messages);
        let last = events.fold(at, |at, event| self.check(at, &event));
        assert_eq!((last, page.next, page.has_more), (self.end(), self.end(), false));
        Ok(())
    }
}
