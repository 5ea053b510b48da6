//! Runs the browser module of 0.2.0 in Chromium, against the working tree's server of the rooms guide.
//!
//! A page that was loaded before a rollout keeps its module. So `muster-0.2.0.js` never changes, and `.ci/run api`
//! compares it with the released file. If this test fails, change the server.
#![allow(clippy::unwrap_used, clippy::panic, reason = "a panic in a helper fails the test")]

use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::process::{Process, WATCHDOG};
use crate::run_permit::RunPermit;
use crate::support::browser::Browser;
use crate::support::programs::{example, exchange, free_port};

const FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/processes/browser_module");

/// A page of the server's origin that has loaded the module and `page.js`.
struct Page {
    browser: Browser,
    session: String,
}

impl Page {
    async fn open(mut browser: Browser, address: &str) -> Self {
        let read = |name| std::fs::read_to_string(format!("{FOLDER}/{name}")).unwrap();
        // The example's own page would load the working tree's module.
        let session = browser.open(&format!("http://{address}/serving")).await;
        browser.until(&session, "document.readyState === 'complete'").await;
        let mut page = Self { browser, session };
        let file = format!("new Blob([{}], {{ type: 'text/javascript' }})", json!(read("muster-0.2.0.js")));
        page.run(&format!("window.muster = await import(URL.createObjectURL({file}))")).await;
        page.browser.eval(&page.session, &read("page.js")).await;
        page
    }

    /// Runs the body of an async function.
    async fn run(&mut self, body: &str) -> Value {
        self.browser.eval(&self.session, &format!("(async () => {{ {body} }})()")).await
    }

    /// Waits until `expression` equals `expected`.
    async fn expect(&mut self, expression: &str, expected: Value) {
        let condition = format!("JSON.stringify({expression}) === JSON.stringify({expected})");
        self.browser.until(&self.session, &condition).await;
    }
}

fn start_server(address: &str) -> Process {
    let mut command = Command::new(example("rooms"));
    command.env("HTTP", address).env("MESH", "127.0.0.1:0").env_remove("SEEDS");
    let server = Process::spawn("rooms", &mut command).unwrap();
    let deadline = Instant::now() + WATCHDOG;
    while !exchange(address, "GET /serving HTTP/1.0").is_ok_and(|answer| answer.contains("200 OK")) {
        assert!(Instant::now() < deadline, "{address} has not started");
        std::thread::sleep(Duration::from_millis(50));
    }
    server
}

async fn join_and_send(page: &mut Page) {
    page.run("window.ada = enter('ada'); window.bob = enter('bob')").await;
    page.expect("[ada.joins, bob.joins]", json!([1, 1])).await;
    page.expect("[ada.online, bob.online]", json!([["ada", "bob"], ["ada", "bob"]])).await;
    page.run("await ada.room.send({ say: 'hello' }); await bob.room.send({ say: 'hi' })").await;
    page.expect("[ada.texts, bob.texts]", json!([["ada hello", "bob hi"], ["ada hello", "bob hi"]])).await;
    page.run("ada.room.notify('typing')").await;
    page.expect("[ada.typing, bob.typing]", json!([[], ["ada"]])).await;
}

/// A join without the position would repeat the first two messages.
async fn resume(page: &mut Page) {
    page.run("bob.disconnect(); await ada.room.send({ say: 'missed' })").await;
    page.run("const sent = bob.room.send({ say: 'queued' }); bob.reconnect(); await sent").await;
    page.expect("bob.states", json!(["connected", "reconnecting 1006", "connected"])).await;
    // A late user gets the stored messages, and the others get a change of presence.
    page.run("window.eve = enter('eve')").await;
    for user in ["ada", "bob", "eve"] {
        page.expect(&format!("{user}.texts"), json!(["ada hello", "bob hi", "ada missed", "bob queued"]))
            .await;
        page.expect(&format!("{user}.online"), json!(["ada", "bob", "eve"])).await;
    }
}

async fn refuse(page: &mut Page) {
    let send =
        "return eve.chat.send('room:other', { say: 'no' }).catch(error => [error.outcome, error.message])";
    assert_eq!(page.run(send).await, json!(["refused", "you may not do that in this room"]));
    page.run("await ada.room.send({ kick: 'eve' })").await;
    page.expect("eve.ends.map(end => end.cause)", json!(["removed"])).await;
    page.expect("ada.online", json!(["ada", "bob"])).await;
    page.run("eve.join()").await;
    page.expect("eve.ends[1]", json!({ "cause": "refused", "reason": "ada has banned you from this room" }))
        .await;
}

#[test]
fn the_released_module_joins_sends_resumes_and_is_refused() {
    let _permit = RunPermit::exclusive();
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let Some(browser) = Browser::start("released-module").await else { return };
        let address = format!("127.0.0.1:{}", free_port());
        let mut server = start_server(&address);
        let mut page = Page::open(browser, &address).await;
        join_and_send(&mut page).await;
        resume(&mut page).await;
        refuse(&mut page).await;
        page.expect("[ada, bob, eve].flatMap(user => [...user.resets, ...user.unhandled])", json!([])).await;

        server.signal("TERM").unwrap();
        page.expect("ada.states", json!(["connected", "reconnecting 1012"])).await;
    });
}
