//! The headers of stored messages. The simulator checks them under faults.

use bytes::Bytes;
use muster_router::MAX_HEADERS_LEN;

use super::*;

fn from(sender: &'static str, payload: &'static str) -> NewMessage {
    NewMessage::new(payload).header("sender", sender)
}

/// Returns each message as its payload, followed by the values of its headers.
fn texts(messages: &[HistoryMessage]) -> Vec<String> {
    let text = |message: &HistoryMessage| {
        let values = message.headers().iter().map(|(_, value)| value);
        let parts = [message.payload()].into_iter().chain(values);
        parts.map(|part| str::from_utf8(part).unwrap()).collect::<Vec<_>>().join("/")
    };
    messages.iter().map(text).collect()
}

async fn stored(history: &History, group: &str) -> Vec<HistoryMessage> {
    history.read(group, Start::Last(usize::MAX), usize::MAX).await.unwrap().messages
}

async fn receive(subscription: &mut HistorySubscription, count: usize) -> Vec<HistoryMessage> {
    let message =
        |event| if let HistoryEvent::Message(message) = event { message } else { panic!("{event:?}") };
    timeout(WATCHDOG, subscription.take(count).map(message).collect()).await.unwrap()
}

// Catches: headers that a notice or a page drops, or gives to a neighbour after a repeated key or a removal.
#[tokio::test(start_paused = true)]
async fn every_reader_gets_the_headers_of_each_message() {
    let (_network, _nodes, [a, b, c]) = open("h").await;
    let mut live = b.subscribe("g", Start::Now).await.unwrap();
    sleep(15 * SECOND).await;
    let reads = calls(&b);
    let twice = from("ada", "3").header("sender", "bob");
    let messages = [
        ("0", "0".into()),
        ("1", from("ada", "1")),
        ("1", from("eve", "-")),
        ("2", "2".into()),
        ("3", twice),
    ];
    let published = join_all(messages.map(|(key, message)| a.publish_once("g", key, message))).await;
    let end = c.publish("g", from("cy", "4")).await.unwrap();
    assert!(c.publish_if_new("g", "2", from("eve", "-")).await.unwrap().is_repeat);

    let all = ["0", "1/ada", "2", "3/ada/bob", "4/cy"];
    let received = receive(&mut live, 5).await;
    assert_eq!((texts(&received), calls(&b)), (all.map(String::from).into(), reads), "from the notices");
    assert_eq!((received[3].header("sender"), received[3].header("Sender")), (Some(&"ada".into()), None));
    assert_eq!(texts(&stored(&c, "g").await), all);
    assert_eq!(texts(&c.read_before("g", end, 3).await.unwrap().messages), all[1..4]);
    assert_eq!(texts(&receive(&mut c.subscribe("g", Start::Last(4)).await.unwrap(), 4).await), all[1..]);

    a.remove("g", published[1].clone().unwrap()).await.unwrap();
    assert_eq!(texts(&stored(&b, "g").await), ["0", "2", "3/ada/bob", "4/cy"]);
}

#[tokio::test(start_paused = true)]
async fn headers_have_the_limit_of_a_broadcast_beside_that_of_the_payload() {
    let (_network, _nodes, [a, b, _]) = open("h").await;
    let largest = NewMessage::new(vec![7; MAX_PAYLOAD_LEN]).headers(vec![("", ""); MAX_HEADERS_LEN]);
    for history in [&a, &b] {
        history.publish("g", largest.clone()).await.unwrap();
    }
    let error = a.publish("g", largest.header("", "")).await.unwrap_err();
    assert_eq!(error, HistoryError::HeadersTooLarge { given: MAX_HEADERS_LEN + 1, max: MAX_HEADERS_LEN });
    assert!(!error.is_retryable());
    let counts: Vec<usize> = stored(&b, "g").await.iter().map(|message| message.headers().len()).collect();
    assert_eq!(counts, [MAX_HEADERS_LEN; 2]);
}

// Catches: headers that escape `max_bytes`, alone or in a batch.
#[tokio::test(start_paused = true)]
async fn headers_count_towards_retention() {
    // The payload, the header's name and value, and the fixed part of a header.
    let bytes = 1 + 6 + 3 + 64;
    for (max_bytes, kept) in [(3 * bytes, 3), (3 * bytes - 1, 2)] {
        let (_network, _nodes, [a, b, _]) = open(HistoryConfig::new("h").max_bytes(max_bytes)).await;
        join_all((0..20).map(|_| a.publish("batch", from("ada", "x")).map(Result::unwrap))).await;
        for _ in 0..20 {
            a.publish("single", from("ada", "x")).await.unwrap();
        }
        assert_eq!([stored(&b, "batch").await.len(), stored(&b, "single").await.len()], [kept; 2]);
    }
}

// Catches: a page or a node's window whose limit counts only the payloads.
#[tokio::test(start_paused = true)]
async fn headers_count_towards_pages_and_buffers() {
    let (_network, _nodes, [a, b, _]) = open("h").await;
    let mut behind = b.subscribe("g", Start::Now).await.unwrap();
    let message = NewMessage::new("").header("h", Bytes::from(vec![7; 8000]));
    for _ in 0..200 {
        a.publish("g", message.clone()).await.unwrap();
    }
    let before = calls(&a);
    assert_eq!(stored(&a, "g").await.len(), 200);
    assert_eq!(calls(&a) - before, 1 + 200_u64.div_ceil(32), "the log's end, and pages of 256 KiB");
    let before = calls(&b);
    receive(&mut behind, 200).await;
    assert!(calls(&b) > before, "a window of 1 MiB has held 1.6 MB");
}
