//! Appends at a given offset.

use muster_router::transport::memory::Fault;

use super::*;

async fn open_with_latency(config: impl Into<HistoryConfig>) -> (Network, [Muster; 3], [History; 3]) {
    let opened = open(config).await;
    opened.0.rule("*", "*", Fault::Delay(SECOND / 200..SECOND / 100));
    opened
}

fn end_of(result: Result<Position, HistoryError>) -> u64 {
    match result {
        Err(HistoryError::Conflict { end }) => end.offset(),
        other => panic!("{other:?}"),
    }
}

// Catches: an append at another offset; a repeat that is stored again, or that passes although only a part of it is equal.
#[tokio::test(start_paused = true)]
async fn only_the_next_offset_appends_and_only_an_equal_repeat_passes() {
    let (_network, _nodes, [a, b, c]) = open_with_latency(HistoryConfig::new("h").max_messages(4)).await;
    let mut follower = c.subscribe("g", Start::Beginning).await.unwrap();
    assert_eq!(end_of(a.publish_at("g", 2, ["x"]).await), 0);
    let tagged = NewMessage::new("3").header("h", "v");
    let last = a.publish_at("g", 1, ["1".into(), "2".into(), tagged.clone()]).await.unwrap();
    assert_eq!(b.publish_at("g", 2, ["2".into(), tagged.clone()]).await, Ok(last));
    assert_eq!(b.publish_at("g", 1, ["1"]).await.unwrap().offset(), 1);
    assert_eq!(end_of(b.publish_at("g", 3, ["3"]).await), 3, "the header differs");
    assert_eq!(end_of(b.publish_at("g", 3, [tagged, "4".into()]).await), 3, "it reaches beyond the end");
    for offset in [0, 2, 5, u64::MAX] {
        assert_eq!(end_of(b.publish_at("g", offset, ["1", "2"]).await), 3);
    }
    assert_eq!(items(&mut follower).await, "1 2 3");
    a.publish_at("g", 4, ["4", "5"]).await.unwrap();
    assert_eq!(end_of(b.publish_at("g", 1, ["1"]).await), 5, "it is trimmed");
    assert_eq!(items(&mut follower).await, "4 5");
}

// Catches: a call that is split into several appends, or that reads an endless list.
#[tokio::test(start_paused = true)]
async fn a_call_must_fit_in_one_append() {
    let (_network, _nodes, [a, ..]) = open("h").await;
    let refusal = Err(HistoryError::BatchSize { max_messages: 256, max_bytes: 256 << 10 });
    assert_eq!(a.publish_at("g", 1, [""; 0]).await, refusal);
    assert_eq!(a.publish_at("g", 1, std::iter::repeat("x")).await, refusal);
    assert_eq!(a.publish_at("g", 1, vec![vec![0; 129 << 10]; 2]).await, refusal);
    a.publish_at("g", 1, ["x"; 256]).await.unwrap();
    assert_eq!(a.publish_at("g", 257, [vec![0; 1 << 20]]).await.unwrap().offset(), 257);
}

// Catches: a conflict that fails the other calls in its queue, or calls that overtake each other.
#[tokio::test(start_paused = true)]
async fn concurrent_calls_keep_their_order_and_their_own_results() {
    let (_network, _nodes, [a, b, _]) = open_with_latency("h").await;
    let (first, second, conflict, fixed, last) = tokio::join!(
        a.publish("g", "1"),
        a.publish("g", "2"),
        a.publish_at("g", 2, ["x"]),
        a.publish_at("g", 3, ["3", "4"]),
        a.publish("g", "5"),
    );
    assert_eq!([first, second, fixed, last].map(|result| result.unwrap().offset()), [1, 2, 4, 5]);
    assert_eq!(end_of(conflict), 2);
    assert_eq!(replay(&b, "g", Start::Beginning).await, "1 2 3 4 5");
}

// Catches: a token behind the end marker.
#[tokio::test(start_paused = true)]
async fn an_end_marker_from_another_node_stops_the_producer() {
    let (_network, _nodes, [a, b, c]) = open_with_latency("h").await;
    let answer = async |number: u32| {
        let group = format!("answer:{number}");
        let produce = async {
            let mut offset = 1;
            loop {
                match a.publish_at(&group, offset, ["token"; 3]).await {
                    Ok(last) => offset = last.offset() + 1,
                    conflict => return (end_of(conflict), offset),
                }
            }
        };
        let cancel = async {
            sleep(SECOND + number * SECOND / 300).await;
            b.publish(&group, "end").await.unwrap().offset()
        };
        let (stopped, marker) = tokio::join!(produce, cancel);
        assert_eq!(stopped, (marker, marker));
        assert!(replay(&c, &group, Start::Beginning).await.ends_with("token end"));
    };
    join_all((0..20).map(answer)).await;
}

// Catches: a reader's failure marker that overwrites a token, or that a slow producer passes.
#[tokio::test(start_paused = true)]
async fn a_reader_ends_an_answer_whose_producer_is_silent() {
    for has_crashed in [true, false] {
        let (network, _nodes, [a, b, c]) = open_with_latency("h").await;
        let mut reader = b.subscribe("g", Start::Beginning).await.unwrap();
        let start = reader.position();
        a.publish_at("g", 1, ["1", "2"]).await.unwrap();
        if has_crashed {
            network.crash("a");
        } else {
            network.freeze("a");
        }
        assert_eq!(end_of(c.publish_at("g", start.offset() + 1, ["failed"]).await), 2);
        assert_eq!(items(&mut reader).await, "1 2");
        b.publish_at("g", reader.position().offset() + 1, ["failed"]).await.unwrap();
        if !has_crashed {
            network.thaw("a");
            assert_eq!(end_of(a.publish_at("g", 3, ["3"]).await), 3);
        }
        assert_eq!(items(&mut reader).await, "failed");
    }
}

// Catches: a merge that appends the loser's tokens behind the winner's, or drops those that continue the winner.
#[tokio::test(start_paused = true)]
async fn a_merge_moves_no_message_that_has_a_given_offset() {
    let (network, _nodes, [a, _, c]) = open_with_latency(lenient().replicas(3)).await;
    for group in ["both", "one"] {
        a.publish_at(group, 1, ["1"]).await.unwrap();
    }
    ["a", "b"].into_iter().for_each(|name| network.cut(name, "c"));
    sleep(40 * SECOND).await;
    a.publish_at("both", 2, ["end"]).await.unwrap();
    for group in ["both", "one"] {
        c.publish_at(group, 2, ["2", "3"]).await.unwrap();
    }
    c.publish("both", "note").await.unwrap();
    network.heal_all();
    sleep(20 * SECOND).await;
    assert_eq!(replay(&c, "both", Start::Beginning).await, "1 end note");
    assert_eq!(replay(&a, "one", Start::Beginning).await, "1 2 3");
    assert_eq!(end_of(c.publish_at("both", 2, ["2", "3"]).await), 3);
}

// Catches: an error for a call that comes before the new cluster has agreed on its data format.
#[tokio::test(start_paused = true)]
async fn the_first_call_of_a_new_cluster_succeeds() {
    let network = Network::new();
    network.rule("*", "*", Fault::Delay(SECOND / 200..SECOND / 100));
    let nodes = cluster(&network, NAMES).await;
    let first = async |node: &Muster| {
        let history = node.history("h").await.unwrap();
        history.publish_at(node.node().as_str(), 1, ["x"]).await.unwrap().offset()
    };
    assert_eq!(join_all(nodes.iter().map(first)).await, [1; 3]);
}
