//! The operator's routes, on a loopback port of their own.
//!
//! A check of the peer's address on the clients' port would not do: behind a proxy, every client comes from loopback.

use std::net::SocketAddr;

use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, header};
use axum::{Router, routing::post};
use muster_router::Muster;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use super::environment::optional;

/// Listens on `ADMIN`, if it is set.
pub(crate) async fn bind() -> Result<Option<TcpListener>, String> {
    let Some(text) = optional("ADMIN")? else { return Ok(None) };
    let address = text.trim().parse::<SocketAddr>().ok().filter(|address| address.ip().is_loopback());
    let Some(address) = address else {
        return Err(format!("ADMIN is {text:?}: expected a loopback address, such as 127.0.0.1:8081"));
    };
    match TcpListener::bind(address).await {
        Ok(listener) => Ok(Some(listener)),
        Err(error) => Err(format!("ADMIN is {text:?}: cannot listen on this address: {error}")),
    }
}

/// Serves the routes until the process ends, so also during a drain.
pub(crate) fn spawn(listener: TcpListener, muster: Muster) {
    let routes = Router::new().route("/accept-loss", post(accept_loss)).with_state(muster);
    tokio::spawn(axum::serve(listener, routes).into_future());
}

/// Asks the server that runs with the same `ADMIN` to accept the loss of the absent nodes. It needs no other program in
/// the container.
pub(crate) async fn request_accept_loss() -> Result<(), String> {
    let address = optional("ADMIN")?.ok_or("ADMIN is not set")?;
    let exchange = async {
        let mut stream = TcpStream::connect(address.trim()).await?;
        stream.write_all(b"POST /accept-loss HTTP/1.0\r\nContent-Length: 0\r\n\r\n").await?;
        let mut response = String::new();
        stream.read_to_string(&mut response).await?;
        std::io::Result::Ok(response)
    };
    let response = exchange.await.map_err(|error| format!("ADMIN is {address:?}: no answer: {error}"))?;
    if response.split(' ').nth(1) == Some("200") {
        Ok(())
    } else {
        Err(format!("the server answered {response:?}"))
    }
}

async fn accept_loss(State(muster): State<Muster>, headers: HeaderMap) -> (StatusCode, &'static str) {
    // A page in the operator's browser can reach loopback. Browsers send `Origin` with every POST.
    if headers.contains_key(header::ORIGIN) {
        return (StatusCode::FORBIDDEN, "web pages may not use this route\n");
    }
    tracing::warn!("an operator has declared that the absent nodes will not return");
    muster.accept_loss();
    (StatusCode::OK, "accepted the loss of the absent nodes\n")
}
