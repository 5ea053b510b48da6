//! The fuzz targets for gap reports.

use std::time::Duration;

use super::peer;
use crate::config::Config;
use crate::delivery::GapCause;
use crate::delivery::gaps::{GRACE, Gaps, Limits, Now, Report};
use crate::node::Settings;
use crate::types::Group;

/// The first byte of a report with sequence numbers.
const NUMBERED: u8 = 2;

/// Fuzzes the decoder of gap reports, and a node that gets one from a peer and then loses the peer.
///
/// A report must survive a round trip. Each listed group must get a known gap. All members must get a possible gap if
/// the report is incomplete or malformed. They must get one for the loss of the peer too, unless the report says that
/// the peer is shutting down.
pub fn gap_report(input: &[u8]) -> bool {
    if let [NUMBERED, rest @ ..] = input {
        return numbered_gap_report(rest);
    }
    let Some(peer) = peer("b", 1) else { return false };
    let report = Report::decode(input);
    assert_eq!(Report::decode(&report.encode()), report, "a report must survive a round trip");

    let mut gaps = Gaps::new(&Settings::from(&Config::default()), Limits::for_frames(usize::MAX));
    let now = Now { time: Duration::ZERO, generation: 1 };
    gaps.handle_peer_up(&peer, None, now);
    gaps.handle_heard(&peer, now);
    gaps.handle_report(&peer, report, None, now);
    gaps.handle_peer_down(&peer, 0, now);
    gaps.handle_timeout(false, Now { time: GRACE, ..now });
    let raised: Vec<_> =
        std::iter::from_fn(|| gaps.poll_notice()).map(|notice| (notice.cause, notice.known)).collect();

    let fields = postcard::from_bytes::<(bool, u32, Vec<(Group, u64)>)>(input).ok();
    let fields = fields.filter(|(_, unlisted, _)| *unlisted <= 2);
    let accepted = fields.is_some();
    let (last, unlisted, groups) = fields.unwrap_or((false, 2, Vec::new()));
    let known = groups.into_iter().map(|known| (GapCause::Disconnected, Some(known)));
    let incomplete = [None, Some(GapCause::FirstMeeting), Some(GapCause::NoRecord)][unlisted as usize];
    let lost = if last { None } else { Some(GapCause::PeerLost) };
    let possible = incomplete.into_iter().chain(lost);
    assert_eq!(raised, known.chain(possible.map(|cause| (cause, None))).collect::<Vec<_>>());
    accepted
}

/// Fuzzes the decoder of gap reports with sequence numbers. The input follows the message's tag.
///
/// A report must survive a round trip, and a malformed one must decode like an empty input, which raises a possible
/// gap. If the receiver has delivered the even sequence numbers, exactly those must be subtracted from each group's
/// count of missed broadcasts.
pub fn numbered_gap_report(input: &[u8]) -> bool {
    type Fields = (bool, u32, Vec<(Group, u64)>, Vec<Vec<(u64, u8)>>);

    let mut report = Report::decode(&[&[NUMBERED], input].concat());
    assert_eq!(Report::decode(&report.encode()), report, "a report must survive a round trip");
    let is_valid = |(_, unlisted, groups, lists): &Fields| {
        *unlisted <= 2 && lists.len() == groups.len() && lists.iter().map(Vec::len).sum::<usize>() <= 32_768
    };
    let Some((last, unlisted, groups, lists)) = postcard::from_bytes(input).ok().filter(is_valid) else {
        assert_eq!(report, Report::decode(&[]));
        return false;
    };

    let mut missed = Vec::new();
    for ((group, mut count), runs) in groups.into_iter().zip(lists) {
        for (first, len) in runs {
            let end = first.saturating_add(u64::from(len));
            count = count.saturating_sub(end.div_ceil(2) - first.div_ceil(2));
        }
        if count > 0 {
            missed.push((group, count));
        }
    }
    report.discount(|seq| seq.is_multiple_of(2));
    let plain = postcard::to_allocvec(&(last, unlisted, missed)).unwrap_or_default();
    assert_eq!(report, Report::decode(&plain));
    true
}
