//! Golden bytes of a service's messages, its tokens, and the names and hashes on which all nodes must agree. See
//! [`crate::tests::golden`].

use std::time::Duration;

use crate::majority::Departures;
use crate::owners::ServiceConfig;
use crate::owners::branch::Branch;
use crate::owners::extension::FAREWELL;
use crate::owners::kept::KEPT;
use crate::owners::name::{Flavor, ServiceName};
use crate::owners::roster::{OwnState, Roster};
use crate::owners::table::{Support, Table};
use crate::owners::wire::{
    ActorId, Answer, CHUNK_LEN, CallHead, CallId, Contents, Control, Envelope, Grant, Kind, Link, Outcome,
    Receipt, Renewal, Report, Resume, Standing, Status, Tenancy,
};
use crate::tests::golden::{assert_covers, check_heads, check_postcard, peer};

fn grant(token: u64) -> Grant {
    Grant { token, branch: Branch::begun_at(8), root: 6, owner: peer("a") }
}

fn report(kind: Kind) -> Report {
    Report { grant: Some(grant(10)), kept: Some((grant(9), kind)) }
}

fn status() -> Box<Status> {
    let links = vec![Link { peer: peer("b"), slot: 3, draining: true }];
    let departures = Departures {
        stable: vec![peer("c").node],
        absent: vec![peer("d")],
        ended: vec![peer("e")],
        given_up: vec![peer("f")],
    };
    Box::new(Status { from: peer("a"), version: 2, links, members: 4, departures })
}

fn renewal(contents: Contents) -> Renewal {
    Renewal { incarnation: peer("a").incarnation, contents }
}

#[test]
fn control_messages() {
    let reports = vec![
        (1, report(Kind::First)),
        (2, report(Kind::HandedOver)),
        (3, report(Kind::Lost)),
        (4, report(Kind::Partial)),
        (7, Report::default()),
    ];
    let resume = Box::new(Resume {
        key: "k".into(),
        from: peer("a"),
        token: 2,
        kind: Kind::Partial,
        offset: 4,
        unused_since: Some(5),
    });
    let messages = [
        Control::Claim { partition: 3, members: 2, demand: true },
        Control::Fetch { partition: 1, token: 2, offset: 3, clock: 4 },
        Control::Announce { partition: 1, grant: grant(9) },
        Control::Reports { from: peer("b").node, clock: 5, reports },
        Control::Locate { hash: 300 },
        Control::Status(status()),
        Control::Forward { to: peer("b") },
        Control::Resume(resume.clone()),
        Control::Leaving { partition: 3 },
        Control::Rest,
        Control::Receipt { partition: 3, since: 4 },
        Control::Start { key: "k".into(), demand: true },
        Control::Dismiss { partition: 3, actors: vec![ActorId { token: 9, key_hash: 5 }] },
        Control::Renew(renewal(Contents::Unchanged { version: 2 })),
        Control::ResumeSubstitute { resume, since: 8 },
        Control::Promote { partition: 3, before: Branch::begun_at(9) },
        Control::List { partition: 3, root: 9, from: ActorId { token: 8, key_hash: 5 } },
    ];
    assert_covers::<Control>(&messages, &[]);
    assert_covers::<Kind>(&messages, &[]);
    check_heads("owners-control", &messages);
}

/// The payload of `Done` is a chunk of a state.
#[test]
fn answers() {
    let answers = [
        Answer::Refused,
        Answer::Done,
        Answer::Owned,
        Answer::Free { clock: 5, report: report(Kind::HandedOver) },
        Answer::Located { partitions: 6, owner: Some(peer("a")), bridge: Some(peer("b")) },
        Answer::Status(status()),
        Answer::Unexpected,
        Answer::AtRest { begun: 5 },
        Answer::Receipt(Receipt { root: 6, dropped: 2 }),
        Answer::Started(true),
        Answer::Renewed(renewal(Contents::Compressed { len: 3, base: Some(4) })),
        Answer::UnknownStatus,
        Answer::Listed { next: Some(ActorId { token: 8, key_hash: 5 }) },
    ];
    assert_covers::<Answer>(&answers, &[]);
    check_heads("owners-answer", &answers);
    check_postcard("owners-failing-keys", &[vec![crate::cache::Term::from("k")]]);
    // A shorter chunk ends the state, so another length would truncate it.
    check_postcard("owners-chunk-len", &[CHUNK_LEN]);
}

#[test]
fn calls_and_outcomes() {
    let envelope =
        Envelope { from: peer("a"), key: "k".into(), number: 5, after: Some(4), is_from_actor: false };
    let calls = [
        CallHead::Run { from: peer("a").node, key: "k".into() },
        CallHead::Forward { to: peer("b"), timeout: Duration::new(2, 3) },
        CallHead::Probe(envelope.clone()),
        CallHead::Ask(envelope.clone()),
        CallHead::Tell(envelope.clone()),
        CallHead::Passed { token: 9, envelope, is_one_way: true },
    ];
    assert_covers::<CallHead>(&calls, &[]);
    check_heads("owners-call", &calls);
    let outcomes = [
        Outcome::Replied,
        Outcome::NotOwner,
        Outcome::Busy,
        Outcome::Panicked,
        Outcome::ReplyTooLarge,
        Outcome::Cancelled,
        Outcome::InDoubt,
        Outcome::Expired,
        Outcome::TimedOut,
        Outcome::NotStarted,
        Outcome::BadMessage,
        Outcome::TooManyKept,
    ];
    assert_covers::<Outcome>(&outcomes, &[]);
    check_heads("owners-outcome", &outcomes);
    check_postcard("actors-kept-handler", &[KEPT.to_owned()]);
    check_postcard("actors-kept", &[CallId { number: 5, from: peer("a") }]);
}

/// Applications store tokens, so a later release must continue their scale: the incarnation plus the microseconds
/// since the start, and at least a member's clock.
#[test]
fn tokens() {
    let grant_after = |answers| {
        let mut table = Table::new(peer("a"), ServiceConfig::new("s"));
        table.choose(0, answers, Duration::from_millis(2)).grant
    };
    let first = grant_after(Vec::new());
    let after_a_faster_clock = grant_after(vec![Support { clock: 5000, report: Report::default() }]);
    let report = Report { grant: Some(grant(7000)), kept: Some((grant(7000), Kind::HandedOver)) };
    let after_a_hand_over = grant_after(vec![Support { clock: 5000, report }]);
    check_postcard("owners-token", &[first, after_a_faster_clock, after_a_hand_over]);
}

/// A node supports a claim only if the claimant has sent the same hash.
#[test]
fn the_hash_of_the_members() {
    let mut roster = Roster::new(peer("a"), &ServiceConfig::new("s"));
    let links = vec![Link { peer: peer("b"), slot: 3, draining: false }];
    roster.handle_links(links, |_| false, OwnState { draining: false, complete: true }, Duration::ZERO);
    check_postcard("owners-members", &[roster.hash()]);
}

#[test]
fn the_payload_of_a_status() {
    let mut roster = Roster::new(peer("a"), &ServiceConfig::new("s"));
    roster.handle_tenancy(Tenancy { declined: [3, 300].into(), has_actors: true, ..Tenancy::default() });
    check_postcard("owners-status-payload", &[roster.status_payload(Duration::ZERO)]);
}

#[test]
fn the_tenancy_of_a_forked_node() {
    let standing = Standing { is_forked: true, drain_timeout: None };
    let tenancy = Tenancy { declined: [3].into(), has_actors: true, fails_starts: false, standing };
    check_postcard("owners-tenancy", &[tenancy]);
}

#[test]
fn the_tenancy_of_a_draining_node() {
    let standing = Standing { is_forked: false, drain_timeout: Some(Duration::new(120, 5)) };
    let tenancy = Tenancy { declined: [3].into(), has_actors: true, fails_starts: false, standing };
    check_postcard("owners-drain-timeout", &[tenancy]);
}

#[test]
fn the_names_of_a_service() {
    let [service, actors] = [Flavor::Partitions, Flavor::Actors].map(|flavor| ServiceName::new(flavor, "s"));
    check_postcard("owners-handler", &[service.control(), service.calls(), FAREWELL.into()]);
    check_postcard(
        "actors-handler",
        &[actors.control(), actors.calls(), actors.farewell(), service.farewell()],
    );
    let cache = ServiceConfig::new("s").cache_config();
    check_postcard("owners-cache", &[(cache.name.clone(), cache.terms())]);
}
