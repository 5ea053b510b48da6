//! Golden bytes of a history's operations, pieces, commands and results. See [`crate::tests::golden`].

use serde_json::json;

use crate::cache::PartitionId;
use crate::cache::logs::operation::{Addition, Key, Message, Receipt, Removal, Restart, Trim};
use crate::cache::logs::past::{Clearing, Trace};
use crate::cache::logs::piece::{Head, Run};
use crate::cache::logs::{
    Action, Append, Appended, Channel, Command, Content, Draft, Edit, Extent, Headers, Mark, MessageId,
    Opening, Operation, Piece, Query, Segment, Skip, Time, Victim,
};
use crate::cache::node::{self, CacheMessage};
use crate::cache::operation::{ReadCommand, WriteCommand};
use crate::cache::replica::ReplicaMessage;
use crate::cache::store::Write;
use crate::tests::golden::cache::{decode, encode, epoch};
use crate::tests::golden::{assert_covers, check, check_postcard, from_json};
use crate::types::VecMap;

const END: Mark = Mark { epoch: 300, offset: 2 };
const OTHER: Mark = Mark { epoch: 301, offset: 4 };

fn id() -> MessageId {
    MessageId::of_key(&"g".into(), b"k")
}

fn headers() -> Headers {
    vec![("h".to_owned(), "v".into())].into()
}

fn opening() -> Opening {
    Opening { epoch: epoch(), seed: 5, generation: 6 }
}

fn messages() -> Vec<Message> {
    let content = Content { payload: "p".into(), headers: headers(), former: Some(OTHER) };
    let keyed = Message { offset: 1, time: Time(-3), id: id(), key_deadline: Some(Time(9000)), content };
    let content = Content { payload: "q".into(), headers: Headers::default(), former: None };
    let id = MessageId::of_append(7, 8, 1);
    vec![keyed, Message { offset: 2, time: Time(4), id, key_deadline: None, content }]
}

fn skipped() -> VecMap<usize, Skip> {
    [(2, Skip::Repeat { mark: OTHER, is_in_log: true }), (3, Skip::TooManyKeys)].into_iter().collect()
}

fn receipt() -> Receipt {
    Receipt { writer: 7, number: 8, deadline: Time(9001), end: END, skipped: Some(Box::new(skipped())) }
}

fn trace() -> Trace {
    Trace { mark: OTHER, message: Some((id(), Time(-3))), is_removed: true, deadline: Time(9002) }
}

fn keys() -> Vec<Key> {
    vec![Key { id: id(), mark: END, deadline: Time(9003) }]
}

fn operations() -> Vec<Operation> {
    let addition = Addition {
        log: "g".into(),
        segments: vec![Segment { epoch: 300, first: 1 }],
        messages: messages(),
        end: END,
        floor: 0,
        receipt: Some(receipt()),
        absorbed: vec![OTHER],
    };
    let removal =
        Removal { log: "g".into(), offsets: vec![1], traces: vec![trace()], stamp: Some(11), time: Time(5) };
    let clearing = Clearing { id: 12, time: Time(6) };
    let trims = [Trim::Floor(1), Trim::Renew(Time(7)), Trim::Drop];
    vec![
        Operation::Open(opening()),
        Operation::Create { log: "g".into(), id: 299, time: Time(3) },
        Operation::Append(addition),
        Operation::Remove(removal),
        Operation::Clear(Restart { log: "g".into(), id: 13, epoch: 14, clearing, kept: vec![2..=3] }),
        Operation::Trim(trims.map(|trim| ("g".into(), trim)).into()),
        Operation::Keys(keys()),
        Operation::Use(vec!["g".into()]),
    ]
}

fn pieces() -> Vec<Piece> {
    let clearing = Clearing { id: 12, time: Time(6) };
    let past = json!({ "stamp": 11, "clearing": clearing, "absorbed": [OTHER], "traces": [trace()] });
    let extent = Extent { segments: vec![Segment { epoch: 300, first: 0 }], floor: 1, last: 2 };
    let head = Head {
        id: 299,
        seq: 9,
        time: Time(3),
        extent,
        receipts: vec![receipt()],
        past: from_json(past),
        is_used: true,
    };
    vec![
        Piece::Opening(opening()),
        Piece::Head("g".into(), Box::new(head)),
        Piece::Run("g".into(), Run { after: 0, through: 2, messages: messages() }),
        Piece::Keys(keys()),
    ]
}

fn commands() -> Vec<Command> {
    let draft = Draft { key: Some("k".into()), payload: "p".into(), headers: headers() };
    let append = Append { number: 8, is_repeat: true, drafts: vec![draft] };
    let actions = [
        Action::Read(Query { from: 1, limit: 2, counts: [3].into_iter().collect() }),
        Action::Append(append.clone()),
        Action::Edit(Edit::Remove(END)),
        Action::Edit(Edit::Clear(12)),
        Action::AppendAt(3, append),
    ];
    actions.map(|action| Command::new("g".into(), 7, action)).into()
}

#[test]
fn operations_and_pieces() {
    assert_covers::<Operation>(&operations(), &[]);
    assert_covers::<Trim>(&operations(), &[]);
    assert_covers::<Piece>(&pieces(), &[]);
    check_postcard("logs-operation", &operations());
    check_postcard("logs-piece", &pieces());
}

#[test]
fn commands_and_results() {
    assert_covers::<Action>(&commands(), &[]);
    check_postcard("logs-command", &commands());
    let channel = Some(Channel { epoch: 15, floor: 1 });
    let conflict = [(0, Skip::Conflict)].into_iter().collect();
    let results =
        [skipped(), conflict].map(|skipped| Appended { previous: OTHER, end: END, skipped, channel });
    assert_covers::<Skip>(&results, &[]);
    check_postcard("logs-appended", &results);
    check_postcard("logs-write-command", &[WriteCommand::Log(Box::new(commands().remove(0)))]);
    check_postcard("logs-read-command", &[ReadCommand::Logs(Some("g".into()))]);
}

#[test]
fn messages_between_nodes() {
    let (partition, version) = (PartitionId::new(3), crate::cache::Version::new(epoch(), 9));
    let replica = |message| node::Message::Base(CacheMessage::Replica { partition, session: 5, message });
    let request = |demand| node::Message::LogRequest(from_json(json!({ "partition": 3, "demand": demand })));
    let victim = |victim: Victim| (crate::types::Group::from("g"), victim);
    let write = Write::Log(Operation::Keys(keys()).into());
    let samples = [
        replica(ReplicaMessage::Append {
            epoch: epoch(),
            prev: None,
            entries: vec![(version, write)].into(),
            all_have: None,
            awaited: true,
            calls: Default::default(),
        }),
        replica(ReplicaMessage::LogChunk { epoch: epoch(), number: 7, pieces: vec![Piece::Keys(keys())] }),
        replica(ReplicaMessage::LogOffer { epoch: epoch(), number: 7, pieces: vec![Piece::Keys(keys())] }),
        request(json!({ "Evict": [victim(Victim::Messages(END)), victim(Victim::Log { seq: 9 })] })),
        request(json!("RefuseKeys")),
    ];
    check("logs-message", &samples, encode, decode);
}
