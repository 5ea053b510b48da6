//! `Start::Beginning` yields a whole group, or says that its first messages are gone.

use super::*;

/// Returns the items of a subscription and of a read from the beginning, which must be the same.
async fn from_beginning(history: &History, group: &str) -> String {
    let page = history.read(group, Start::Beginning, usize::MAX).await.unwrap();
    let reset = page.reset.map(|reset| format!("[{}]", reset.cause()));
    let texts = page.messages.iter().map(|message| String::from_utf8(message.payload().to_vec()).unwrap());
    let read = Vec::from_iter(reset.into_iter().chain(texts)).join(" ");
    assert_eq!(replay(history, group, Start::Beginning).await, read);
    read
}

#[tokio::test(start_paused = true)]
async fn a_whole_group_needs_no_reset() {
    let (_network, _nodes, [a, b, _c]) = open("h").await;
    let mut early = b.subscribe("answer", Start::Beginning).await.unwrap();
    let positions = publish(&a, "answer", 0..4).await;
    assert_eq!(items(&mut early).await, "0 1 2 3");
    assert_eq!(from_beginning(&b, "answer").await, "0 1 2 3");
    a.remove("answer", positions[0]).await.unwrap();
    assert_eq!(from_beginning(&b, "answer").await, "1 2 3");
    a.clear("answer").await.unwrap();
    publish(&a, "answer", 4..6).await;
    assert_eq!(from_beginning(&b, "answer").await, "4 5");
}

// Catches: a start at the oldest retained message, as `Start::Last` has.
#[tokio::test(start_paused = true)]
async fn a_beginning_that_is_trimmed_or_has_expired_is_reported() {
    let (_network, _nodes, [a, b, _c]) =
        open(HistoryConfig::new("h").max_messages(3).max_age(60 * SECOND)).await;
    publish(&a, "trimmed", 0..5).await;
    assert_eq!(from_beginning(&b, "trimmed").await, "[trimmed] 2 3 4");

    publish(&a, "expired", 0..2).await;
    sleep(40 * SECOND).await;
    publish(&a, "expired", 2..3).await;
    sleep(30 * SECOND).await;
    assert_eq!(from_beginning(&b, "expired").await, "[trimmed] 2");
    sleep(60 * SECOND).await;
    assert_eq!(from_beginning(&b, "expired").await, "[trimmed]");
}

// Catches: a start position behind the reset, which a client that reconnects at once would never get.
#[tokio::test(start_paused = true)]
async fn the_start_position_resumes_with_the_reset() {
    let (_network, _nodes, [a, b, c]) = open(HistoryConfig::new("h").max_messages(3)).await;
    publish(&a, "answer", 0..5).await;
    let start = b.subscribe("answer", Start::Beginning).await.unwrap().position().to_string();
    assert_eq!(replay(&c, "answer", Start::After(start.parse().unwrap())).await, "[trimmed] 2 3 4");
}
