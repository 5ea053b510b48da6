//! Slow WebSocket clients behind OpenSSL, which needs a pending write to be repeated with the same bytes.

use std::error::Error;
use std::pin::Pin;
use std::time::Duration;

use futures_util::StreamExt;
use muster_router::transport::memory::Network;
use muster_router::websocket::{SocketOptions, Sockets};
use muster_router::{BroadcastOptions, Muster};
use openssl::ssl::{Ssl, SslAcceptor, SslConnector, SslMethod, SslVerifyMode};
use openssl::{asn1::Asn1Time, hash::MessageDigest, pkey::PKey, rsa::Rsa, x509::X509};
use serde_json::Value;
use tokio::io::DuplexStream;
use tokio::time::{sleep, timeout};
use tokio_openssl::SslStream;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::{Message, protocol::Role};

type Result<T> = std::result::Result<T, Box<dyn Error>>;
type Tls = SslStream<DuplexStream>;

/// Returns the server's and the client's end of a TLS connection with a small buffer.
async fn tls_pair() -> Result<(Tls, Tls)> {
    let key = PKey::from_rsa(Rsa::generate(2048)?)?;
    let mut certificate = X509::builder()?;
    certificate.set_pubkey(&key)?;
    certificate.set_not_before(&*Asn1Time::days_from_now(0)?)?;
    certificate.set_not_after(&*Asn1Time::days_from_now(1)?)?;
    certificate.sign(&key, MessageDigest::sha256())?;
    let mut acceptor = SslAcceptor::mozilla_intermediate_v5(SslMethod::tls())?;
    acceptor.set_private_key(&key)?;
    acceptor.set_certificate(&certificate.build())?;
    let mut connector = SslConnector::builder(SslMethod::tls())?;
    connector.set_verify(SslVerifyMode::NONE);

    let (near, far) = tokio::io::duplex(4 << 10);
    let mut server = SslStream::new(Ssl::new(acceptor.build().context())?, far)?;
    let mut client = SslStream::new(Ssl::new(connector.build().context())?, near)?;
    tokio::try_join!(Pin::new(&mut server).accept(), Pin::new(&mut client).connect())?;
    Ok((server, client))
}

/// Broadcasts the numbers below 1,000 to `group`, and returns those that a slow client receives.
async fn received_numbers(group: &'static str) -> Result<Vec<usize>> {
    let node = Muster::builder("rooms").transport(Network::new().node("a")).start().await?;
    node.until_ready(Duration::from_secs(10)).await?;
    let sockets = Sockets::new(&node, SocketOptions::default())?;
    let (server, client) = tls_pair().await?;
    tokio::spawn(sockets.serve(server, async |client| {
        client.join("chat").await?;
        client.join_latest("prices", Some("symbol")).await?;
        client.closed().await;
        Ok(())
    }));
    sleep(Duration::from_secs(1)).await;
    tokio::spawn(async move {
        for number in 0..1000 {
            let options = BroadcastOptions::default().header("symbol", (number % 20).to_string());
            node.broadcast_with(group, format!("{number:<300}"), options).await.unwrap();
            sleep(Duration::from_millis(1)).await;
        }
    });

    let config = tokio_tungstenite::tungstenite::protocol::WebSocketConfig::default().read_buffer_size(1024);
    let mut socket = WebSocketStream::from_raw_socket(client, Role::Client, Some(config)).await;
    let mut numbers = Vec::new();
    while let Ok(message) = timeout(Duration::from_secs(5), socket.next()).await {
        let Message::Text(text) = message.ok_or("the connection has ended")?? else { continue };
        let event: Value = serde_json::from_str(&text)?;
        if let Some(number) = event["text"].as_str() {
            numbers.push(number.trim_end().parse()?);
        }
        sleep(Duration::from_millis(50)).await;
    }
    Ok(numbers)
}

#[tokio::test(start_paused = true)]
async fn a_slow_client_receives_every_message() -> Result<()> {
    assert_eq!(received_numbers("chat").await?, Vec::from_iter(0..1000));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_slow_client_ends_up_with_the_latest_values() -> Result<()> {
    let mut prices = [0; 20];
    for number in received_numbers("prices").await? {
        prices[number % 20] = number;
    }
    assert_eq!(Vec::from(prices), Vec::from_iter(980..1000));
    Ok(())
}
