//! Tests the chat page in a browser: messages reach a page on another node, also when nodes stop or crash.
//! The same pages then refresh, scroll back and delete messages.
//!
//! Needs Chromium; without it the test is skipped with a printed reason, or fails if `MUSTER_REQUIRE_ALL=1`.
//! `MUSTER_SHOTS=DIR` writes screenshots of the page at two widths, light and dark.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

use std::path::Path;

use muster_router::history::{History, Start};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::browser::Browser;
use crate::server::cluster::{Cluster, Ports, Stop};

impl Browser {
    async fn enter(&mut self, page: &str, name: &str, rooms: &str) {
        self.until(page, "document.readyState === 'complete' && document.querySelector('#name')").await;
        self.write(page, "#name", name).await;
        self.write(page, "#first", rooms).await;
        self.key(page, "Enter").await;
        self.until(page, "document.querySelector('#subtitle').textContent.includes('connected to')").await;
    }

    /// Clicks a button of the cluster panel as soon as it is enabled.
    async fn act(&mut self, page: &str, label: &str) {
        let button = format!("document.querySelector('[data-act=\"{label}\"]:not(:disabled)')");
        self.until(page, &format!("{button} && ({button}.click(), true)")).await;
    }

    async fn say(&mut self, page: &str, text: &str) {
        self.write(page, "#text", text).await;
        self.key(page, "Enter").await;
    }
}

/// Returns a JavaScript condition that holds if the page shows a message with this text.
fn shows(text: &str) -> String {
    format!(
        "[...document.querySelectorAll('#log .body')].some((body) => body.textContent === {})",
        json!(text)
    )
}

/// The texts of the messages that a page shows.
const LOG: &str = "[...document.querySelectorAll('#log .body')].map((it) => it.textContent)";

/// Records every list of users that the page gets from now on, in `lists`.
const RECORD_LISTS: &str = "window.lists = []; { const handle = handleEvent; handleEvent = (conn, event) => {
    if (event.is === 'who') lists.push(event.people.map((person) => person.name).join());
    handle(conn, event);
} }";

#[tokio::test(flavor = "multi_thread")]
async fn a_message_typed_on_node_1_appears_on_node_3() {
    let Some(mut browser) = Browser::start("chat").await else { return };
    let cluster = Cluster::start(3, Ports::Any).await.unwrap();
    let urls: Vec<_> = cluster.addresses().iter().map(|(_, address)| format!("http://{address}/")).collect();

    let ada = browser.open(&urls[0]).await;
    browser.enter(&ada, "Ada", "lobby").await;
    let grace = browser.open(&urls[2]).await;
    browser.enter(&grace, "Grace", "lobby").await;

    // Presence shows each user with their node.
    browser.until(&ada, "document.querySelector('#people-list').textContent.includes('Gracen3')").await;
    browser.until(&grace, "document.querySelector('#people-list').textContent.includes('Adan1')").await;

    // Markup in a message must be shown as plain text.
    let text = "Hello <b>node 3</b> & שלום, from node 1";
    browser.say(&ada, text).await;
    browser.until(&grace, &shows(text)).await;
    browser.until(&ada, &format!("{} && !document.querySelector('.waiting')", shows(text))).await;
    browser
        .until(&ada, "document.querySelector('#receipt').textContent.includes('acknowledged by n1')")
        .await;
    let sent = browser.eval(&ada, "document.querySelectorAll('#log .body').length").await;
    assert_eq!(sent, 1, "the sender must see its message exactly once");

    // Grace's node crashes. Her page queues her message until it has failed over, and she still receives the
    // messages that Ada sends meanwhile.
    browser.act(&ada, "Crash n3").await;
    browser.say(&grace, "after the crash").await;
    for number in 0..5 {
        browser.say(&ada, &format!("while n3 is gone {number}")).await;
    }
    browser.until(&ada, &shows("after the crash")).await;
    browser.until(&grace, "document.querySelector('#me').textContent.endsWith('on n1')").await;
    browser.until(&grace, "document.querySelector('[data-node=n3] .pill')?.textContent === 'down'").await;
    for number in 0..5 {
        browser.until(&grace, &shows(&format!("while n3 is gone {number}"))).await;
    }

    // n3 restarts, and Grace stops n1, which both now use. Both pages move while Ada sends a message.
    browser.act(&ada, "Start n3").await;
    browser.until(&grace, "document.querySelector('[data-node=n3] .pill')?.textContent === 'Ready'").await;
    browser
        .until(&grace, "document.querySelector('#people-list').textContent.includes('Grace (you)n1')")
        .await;
    browser.eval(&grace, RECORD_LISTS).await;
    browser.act(&grace, "Stop n1").await;
    browser.say(&ada, "I am still here").await;
    browser.until(&grace, &shows("I am still here")).await;
    for page in [&ada, &grace] {
        browser.until(page, "document.querySelector('#me').textContent.match(/on n[23]$/)").await;
        browser.until(page, "document.querySelector('[data-node=n1] .pill')?.textContent === 'down'").await;
        browser.until(page, "!document.querySelector('.waiting')").await;
    }
    let twice = "new Set([...document.querySelectorAll('#log .body')].map((body) => body.textContent)).size";
    for page in [&ada, &grace] {
        let shown = browser.eval(page, "document.querySelectorAll('#log .body').length").await;
        assert_eq!(shown, browser.eval(page, twice).await, "a message is shown twice");
        assert_eq!(shown, 8, "wrong number of messages shown");
    }
    // Both pages show the history's order, and so does a new one.
    let late = browser.open(&urls[1]).await;
    browser.enter(&late, "Linus", "lobby").await;
    let mut logs = Vec::new();
    for page in [&ada, &grace, &late] {
        browser.until(page, "rooms.get('lobby').stored === 8").await;
        logs.push(browser.eval(page, LOG).await);
    }
    assert!(logs.iter().all(|log| *log == logs[0]), "{logs:?}");
    let history = cluster.first().unwrap().history.clone();
    refresh_scroll_and_delete(&mut browser, &history, [&ada, &grace, &late]).await;
    let stored = history.read("lobby", Start::Last(1000), 1000).await.unwrap().messages;
    assert!(
        stored.len() > 220
            && !stored.iter().any(|it| String::from_utf8_lossy(it.payload()).contains("password"))
    );
    // A reset may have skipped a deletion, so the page drops its messages.
    history.clear("lobby").await.unwrap();
    browser.until(&grace, &format!("{LOG}.length === 0")).await;
    if let Ok(folder) = std::env::var("MUSTER_SHOTS") {
        shots(&mut browser, &cluster, Path::new(&folder)).await;
    }
    drop(browser);
    cluster.shutdown().await;
}

/// Linus refreshes his page and scrolls back while Ada writes. Then he deletes messages while Ada is disconnected.
async fn refresh_scroll_and_delete(browser: &mut Browser, history: &History, [ada, grace, linus]: [&str; 3]) {
    let secrets = ["my <i>password</i>", "my other password"];
    for secret in secrets {
        browser.say(linus, secret).await;
    }
    browser.until(ada, "rooms.get('lobby').stored === 10").await;
    let filler = |number| {
        let (id, text) = (format!("filler-{number}"), format!("<u>filler</u> {number}"));
        let entry = json!({ "origin": "n2", "id": id, "user": "bot", "name": "Bot", "text": text, "at": 0 });
        history.publish("lobby", entry.to_string())
    };
    futures_util::future::try_join_all((0..210).map(filler)).await.unwrap();
    browser.until(linus, "rooms.get('lobby').stored === 220").await;
    browser.reload(linus).await;
    browser.until(linus, &format!("link && {LOG}.length === 100")).await;

    // A new message arrives before each page. Neither moves the line that Linus is reading.
    for (text, count) in [("first", 201), ("second", 222)] {
        browser.say(ada, text).await;
        browser.until(linus, &shows(text)).await;
        let top = "reading.getBoundingClientRect().bottom";
        let scroll = format!("$('log').scrollTop = 0; window.reading = $('log').firstChild; {top}");
        let before = browser.eval(linus, &scroll).await.as_f64().unwrap();
        browser.until(linus, &format!("{LOG}.length === {count}")).await;
        let after = browser.eval(linus, top).await.as_f64().unwrap();
        assert!((before - after).abs() < 2.0, "the line moved from {before} to {after}");
    }
    browser.until(ada, "rooms.get('lobby').stored === 222").await;
    let mut expected: Vec<String> = serde_json::from_value(browser.eval(ada, LOG).await).unwrap();
    assert_eq!(browser.eval(linus, LOG).await, json!(expected));

    // Neither the moves nor the refresh showed anyone as offline.
    browser.until(grace, "lists.at(-1) === 'Ada,Grace,Linus'").await;
    let lists: Vec<String> = serde_json::from_value(browser.eval(grace, "lists").await).unwrap();
    let mut since_linus = lists.iter().skip_while(|list| *list == "Ada,Grace");
    assert!(since_linus.all(|list| list == "Ada,Grace,Linus"), "{lists:?}");

    // Linus can delete the messages that he sent before the refresh, and nobody else can.
    assert_eq!(browser.eval(linus, "document.querySelectorAll('.delete').length").await, 2);
    browser.eval(grace, "deleteMessage('lobby', rooms.get('lobby').lines[8].id)").await;
    browser.until(grace, "$('banner').textContent.includes('only its sender')").await;
    browser.eval(ada, "window.resume = reconnect; reconnect = () => {}; link.socket.close()").await;
    browser.until(ada, "!link").await;
    browser.eval(linus, "document.querySelectorAll('.delete').forEach((button) => button.click())").await;
    expected.retain(|text| !secrets.contains(&text.as_str()));
    let deleted = format!("JSON.stringify({LOG}) === JSON.stringify({})", json!(expected));
    browser.until(linus, &deleted).await;
    assert_eq!(browser.eval(ada, &shows(secrets[0])).await, true);
    browser.eval(ada, "reconnect = resume; reconnect()").await;
    for page in [ada, grace] {
        browser.until(page, &deleted).await;
    }
    browser.reload(linus).await;
    browser.until(linus, &format!("($('log').scrollTop = 0, {deleted})")).await;
    assert_eq!(browser.eval(linus, "document.querySelector('#log i, #log u')").await, json!(null));
}

/// Writes screenshots of several page states for visual review, and checks that none overflows horizontally.
async fn shots(browser: &mut Browser, cluster: &std::sync::Arc<Cluster>, folder: &Path) {
    std::fs::create_dir_all(folder).unwrap();
    for (name, _) in cluster.addresses() {
        let _runs_already = cluster.start_node(&name).await;
    }
    let urls: Vec<_> = cluster.addresses().iter().map(|(_, address)| format!("http://{address}/")).collect();
    let mut pages = Vec::new();
    for (index, name) in ["Ada", "Grace Brewster Murray Hopper", "לאה", "Linus"].iter().enumerate() {
        let page = browser.open(&urls[index % 3]).await;
        if index == 0 {
            browser
                .until(&page, "document.readyState === 'complete' && document.querySelector('#name')")
                .await;
            browser.shots(&page, [390, 1280], folder, "door").await;
        }
        browser.enter(&page, name, "design review,room 3").await;
        if index == 0 {
            let many = "for (let n = 1; n < 25; n++) enterRoom('room ' + n); \
                        enterRoom('a-room-with-quite-a-long-name-for-a-phone'); enterRoom('שולחן'); \
                        selectRoom('design review')";
            browser.eval(&page, many).await;
        }
        pages.push(page);
    }
    let talk = [
        (0, "Shall we ship the new router today?"),
        (1, "All nodes are Ready here. I stopped n2 twice while the load test ran, nothing was lost."),
        (1, "And the restart took less than a blink."),
        (2, "בדקתי גם את הצד שלי והכול עובד"),
        (
            3,
            "<script>alert('not today')</script> https://example.com/a/very/long/path/that/does/not/break/anywhere/unless/it/has/to/because/the/page/is/narrow",
        ),
        (0, "Looks fine:\n  targeted  2 nodes\n  flooded   0"),
        (1, "👍"),
        (0, "Then let us do it."),
    ];
    for (who, text) in talk {
        browser.say(&pages[who], text).await;
        browser.until(&pages[0], &shows(text)).await;
    }
    browser.eval(&pages[1], "selectRoom('room 3')").await;
    browser.say(&pages[1], "ping").await;
    browser.until(&pages[0], "[...rooms.values()].some((room) => room.unread)").await;
    browser.shots(&pages[0], [390, 1280], folder, "chat").await;
    for drawer in ["rooms", "people", "cluster"] {
        browser.eval(&pages[0], &format!("document.querySelector('#open-{drawer}').click()")).await;
        browser.shots(&pages[0], [390, 1280], folder, drawer).await;
        browser.eval(&pages[0], "closeDrawers()").await;
    }
    cluster.stop_node("n2", Stop::Crash).await.unwrap();
    browser.until(&pages[0], "document.querySelector('[data-node=n2] .pill')?.textContent === 'down'").await;
    browser.eval(&pages[0], "reconnect = () => {}; link.socket.close(); undefined").await;
    browser.until(&pages[0], "!link").await;
    browser.say(&pages[0], "typed without a connection").await;
    browser.shots(&pages[0], [390, 1280], folder, "banner").await;
}

// Catches: a page whose DNS name points to loopback. It has the server's origin, and could stop the nodes.
#[tokio::test]
async fn the_chat_answers_only_for_a_loopback_host() {
    let cluster = Cluster::start(1, Ports::Any).await.unwrap();
    let (_, address) = cluster.addresses()[0];
    for (host, status) in [("localhost", "200"), ("chat.example", "403")] {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(format!("GET / HTTP/1.0\r\nHost: {host}\r\n\r\n").as_bytes()).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        assert_eq!(&response[9..12], status, "{host}");
    }
}
