//! Golden bytes of notices, queries, a position, and the names on which all nodes must agree. See [`crate::golden`].

use super::notice::{Batch, Notice};
use super::rounds::Query;
use super::{Position, Start};
use crate::Muster;
use crate::cache::PartitionId;
use crate::cache::operation::log::Mark;
use crate::golden::{assert_covers, check, check_postcard};
use crate::transport::memory::Network;

#[test]
fn notices() {
    let batch = Batch { previous: Mark { epoch: 300, offset: 2 }, epoch: 3, payloads: vec!["p".into()] };
    let notices = [Notice::Check, Notice::Batch(batch)];
    assert_covers::<Notice>(&notices, &["Edited"]);
    assert_eq!(Notice::Edited { through: 3 }.encode(), [2, 3][..]);
    check("history-notice", &notices, |notice| notice.encode().into(), Notice::decode);
}

#[test]
fn queries() {
    let compare = Query::Compare(PartitionId::new(7), vec![("g".into(), Mark { epoch: 300, offset: 2 })]);
    let encoded = [Query::Versions, compare].map(|query| postcard::to_stdvec(&query).unwrap());
    assert_eq!(encoded, [&[0][..], &[1, 7, 1, 1, b'g', 0xac, 2, 2]]);
}

#[tokio::test(start_paused = true)]
async fn a_position_and_the_names_of_a_history() {
    let muster = Muster::builder("chat").transport(Network::new().node("a")).start().await.unwrap();
    let (shared, group) = (muster.history("rooms").await.unwrap().0, "lobby".into());
    let mark = Mark { epoch: 0x0102_0304_0506_0708, offset: 300 };
    let position = Position { tag: shared.check(&group, Start::Now).unwrap(), mark };
    let parse = |text: &[u8]| str::from_utf8(text).unwrap().parse().unwrap();
    check("position", &[position], |position| position.to_string().into(), parse);
    check_postcard("history-group", &[shared.notice_group(&group)]);
    let cache = shared.config.cache_config();
    check_postcard("history-cache", &[(cache.name.clone(), cache.terms())]);
}
