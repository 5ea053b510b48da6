//! Golden bytes of notices, queries, a position, and the names on which all nodes must agree. See [`crate::tests::golden`].

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;

use crate::cache::logs::{Channel, Headers, Mark};
use crate::cache::{Epoch, PartitionId, Term, Version};
use crate::history::notice::{Batch, Notice};
use crate::history::rounds::{Changes, Query, Served, log_hash};
use crate::history::{Position, Start};
use crate::muster::Muster;
use crate::requests;
use crate::tests::golden::{assert_covers, check, check_postcard, peer};
use crate::transport::memory::Network;

#[test]
fn notices() {
    let mut batch = Batch::new(Mark { epoch: 300, offset: 2 }, 3, None);
    batch.push("p".into(), &Headers::default());
    let mut with_headers = batch.clone();
    with_headers.push("q".into(), &vec![("h".to_owned(), "v".into())].into());
    let mut with_channel = Batch::new(batch.previous, 3, Some(Channel { epoch: 4, floor: 1 }));
    with_channel.push("p".into(), &Headers::default());
    let notices = [
        Notice::Check,
        Notice::Batch(batch),
        Notice::Edited { through: 3 },
        Notice::Batch(with_headers),
        Notice::Batch(with_channel),
    ];
    assert_covers::<Notice>(&notices, &[]);
    check("history-notice", &notices, |notice| notice.encode().into(), Notice::decode);
}

#[test]
fn queries() {
    let compare = Query::Compare(PartitionId::new(7), vec![("g".into(), Mark { epoch: 300, offset: 2 })]);
    let version = Version::new(Epoch::new(5, peer("a")), 3);
    let since = [(PartitionId::new(7), Some(version.clone())), (PartitionId::new(8), None)];
    let queries = [Query::Versions, compare, Query::Changes(since.into())];
    assert_covers::<Query>(&queries, &[]);
    check_postcard("history-query", &queries);
    check_postcard::<Vec<Served>>("history-versions", &[vec![(PartitionId::new(7), 300)]]);
    let known = Changes { version: version.clone(), logs: Some([log_hash(b"g")].into()) };
    let unknown = Changes { version, logs: None };
    let changes = BTreeMap::from([(PartitionId::new(7), known), (PartitionId::new(8), unknown)]);
    check_postcard("history-changes", &[changes]);
}

/// The handler has the name of the history's cache. It replies `None` for a partition that it does not serve.
#[tokio::test(start_paused = true)]
async fn the_replies_to_a_comparison() {
    let muster = Muster::builder("chat").transport(Network::new().node("a")).start().await.unwrap();
    let history = muster.history("rooms").await.unwrap();
    let stored = history.store("g".into(), None, "p".into()).await.unwrap();
    let end = stored.published.position.mark.with_stamp(stored.channel_epoch);
    let config = history.0.config.cache_config();
    let node = peer("a").node;
    let logs = vec![(Bytes::from("g"), end), (Bytes::from("g"), Mark { offset: 9, ..end })];
    let served = config.partition_of(&Term::Bytes("g".into()));
    let mut replies = Vec::new();
    for partition in [served, PartitionId::new(config.partitions)] {
        let query = postcard::to_stdvec(&Query::Compare(partition, logs.clone())).unwrap();
        let request = requests::request(
            muster.driver(),
            &node,
            config.name.clone(),
            query.into(),
            Duration::from_secs(1),
        );
        replies.push(request.await.unwrap());
    }
    let samples = [Some(vec![1usize]), None];
    for (reply, sample) in replies.iter().zip(&samples) {
        assert_eq!(*reply, postcard::to_stdvec(sample).unwrap());
    }
    check_postcard("history-differences", &samples);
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
