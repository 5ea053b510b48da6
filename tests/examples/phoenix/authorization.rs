//! The questions that the policy is asked, through its table of tokens.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use base64::prelude::{BASE64_URL_SAFE_NO_PAD as BASE64, Engine};
use hmac::{Hmac, KeyInit, Mac};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::app::authorization::Policy;
use super::harness::{Client, Server, V2};
use crate::support::auth::{Auth, Tokens};

fn unix_secs_in(secs: u64) -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs() + secs
}

async fn join(server: &Server, topic: &str, token: &str, key: Value) -> Result<Client, String> {
    let mut client = server.connect(V2).await;
    client.join(topic, json!({ "access_token": token, "config": { "presence": { "key": key } } })).await?;
    Ok(client)
}

#[tokio::test(start_paused = true)]
async fn the_auth_token_of_a_socket_reaches_the_policy() {
    let server = Server::with_tokens(json!({ "ada>>>": {} })).await;
    let connect = async |token: &str| {
        let subprotocols = format!("phoenix, base64url.bearer.phx.{token}");
        server.try_connect("/socket/websocket?vsn=2.0.0", Some(&subprotocols)).await
    };
    assert_eq!(connect("YWRhPj4+").await.unwrap().join("room", json!({})).await, Ok(()));
    assert_eq!(connect("YWRhPj4-").await.unwrap().join("room", json!({})).await, Ok(()));
    assert_eq!(
        connect("Ym9i").await.unwrap().join("room", json!({})).await.unwrap_err(),
        "the token is unknown"
    );
    assert_eq!(connect("not*base64").await.err(), Some(400));
    assert_eq!(server.connect(V2).await.join("room", json!({})).await.unwrap_err(), "a token is required");
}

#[tokio::test(start_paused = true)]
async fn a_token_in_the_query_reaches_the_policy() {
    let server = Server::with_tokens(json!({ "a+b": {} })).await;
    for name in ["token", "apikey"] {
        let mut client = server.connect(&format!("{V2}&{name}=a%2Bb")).await;
        assert_eq!(client.join("room", json!({})).await, Ok(()));
    }
}

#[tokio::test(start_paused = true)]
async fn the_policy_sees_the_presence_key() {
    let server = Server::with_tokens(json!({ "secret": { "key": "7" } })).await;
    let refusal = "the token may not use this presence key";
    assert_eq!(join(&server, "room", "secret", json!("bob")).await.err().unwrap(), refusal);
    let mut unnamed = join(&server, "room", "secret", Value::Null).await.unwrap();
    assert_eq!(unnamed.track(json!({})).await.unwrap_err(), refusal);
    let mut named = join(&server, "room", "secret", json!(7)).await.unwrap();
    named.track(json!({ "x": 1 })).await.unwrap();
    assert_eq!(unnamed.online().await, json!({ "7": [{ "x": 1 }] }));
}

#[tokio::test(start_paused = true)]
async fn the_policy_is_asked_about_each_broadcast() {
    let server = Server::with_tokens(json!({ "reader": { "read_only": true }, "writer": {} })).await;
    let mut client = join(&server, "room", "reader", Value::Null).await.unwrap();
    assert_eq!(client.ask("say", json!("refused")).await.unwrap_err(), "the token may not broadcast");
    let path = "/api/broadcast/room/events/say";
    assert_eq!(server.post(path, "reader", json!("refused")).await.0, 403);
    assert_eq!(server.post(path, "writer", json!("posted")).await.0, 202);
    client.ask("access_token", json!({ "access_token": "writer" })).await.unwrap();
    client.ask("say", json!("pushed")).await.unwrap();
    client.settle().await;
    assert_eq!(client.take_all("say"), ["posted", "pushed"]);
}

#[tokio::test(start_paused = true)]
async fn a_channel_closes_when_its_token_expires_unless_it_has_a_newer_one() {
    let server =
        Server::with_tokens(json!({ "brief": { "expires_at": unix_secs_in(20) }, "lasting": {} })).await;
    let started = Instant::now();
    let mut expiring = join(&server, "realtime:room", "brief", json!("ada")).await.unwrap();
    let mut renewing = join(&server, "realtime:room", "brief", json!("bob")).await.unwrap();
    expiring.track(json!({})).await.unwrap();
    renewing.track(json!({})).await.unwrap();
    renewing.ask("access_token", json!({ "access_token": "lasting" })).await.unwrap();

    assert_eq!(expiring.expect("phx_close").await.payload["reason"], "the token has expired");
    assert!(started.elapsed() <= Duration::from_secs(21));
    assert_eq!(expiring.expect("system").await.payload["message"], "the token has expired");
    sleep(Duration::from_secs(1)).await;
    assert_eq!(server.post("/api/broadcast/room/events/say", "lasting", json!({})).await.0, 202);
    renewing.expect("broadcast").await;
    assert_eq!(renewing.online().await, json!({ "bob": [{}] }));
    expiring.settle().await;
    assert!(expiring.take_all("broadcast").is_empty());
    assert_eq!(
        join(&server, "realtime:room", "brief", Value::Null).await.err().unwrap(),
        "the token has expired"
    );
}

#[tokio::test(start_paused = true)]
async fn a_refused_new_token_closes_the_channel() {
    let server = Server::with_tokens(json!({ "secret": {} })).await;
    let mut client = join(&server, "room", "secret", Value::Null).await.unwrap();
    client.ask("access_token", json!({ "access_token": "wrong" })).await.unwrap_err();
    assert_eq!(client.expect("phx_close").await.payload["reason"], "the token is unknown");
    assert_eq!(client.ask("say", json!({})).await.unwrap_err(), "unmatched topic");
}

#[tokio::test(start_paused = true)]
async fn a_signed_token_fixes_the_presence_key() {
    const SECRET: &str = "a secret of this test, with 32 bytes or more";
    let parts = [json!({ "alg": "HS256" }), json!({ "sub": "ada", "exp": unix_secs_in(3600) })];
    let message = parts.map(|part| BASE64.encode(part.to_string())).join(".");
    let mac = Hmac::<sha2::Sha256>::new_from_slice(SECRET.as_bytes()).unwrap().chain_update(&message);
    let token = format!("{message}.{}", BASE64.encode(mac.finalize().into_bytes()));
    let auth = Auth::Tokens(Arc::new(Tokens::new(SECRET).unwrap()));
    let server = Server::with_policy(Policy::from_auth(auth)).await;

    assert_eq!(server.connect(V2).await.join("room", json!({})).await.unwrap_err(), "a token is required");
    assert_eq!(join(&server, "room", &message, json!("ada")).await.err().unwrap(), "the token is invalid");
    let as_bob = join(&server, "room", &token, json!("bob")).await;
    assert_eq!(as_bob.err().unwrap(), "the token may not use this presence key");
    let mut ada = join(&server, "room", &token, json!("ada")).await.unwrap();
    assert_eq!(ada.online().await, json!({ "ada": [{}] }));
}
