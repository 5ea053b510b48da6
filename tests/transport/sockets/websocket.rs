//! The tests of `examples/custom_transport.rs`, which includes this file.

#[path = "relayed.rs"]
mod relayed;

use std::collections::BTreeMap;
use std::sync::Arc;

use async_trait::async_trait;
use muster_router::transport::tcp::TcpBuilder;
use parking_lot::Mutex;
use tokio::net::TcpStream;

use super::*;
use relayed::{Network, Relayed, Relays};

/// The name and the socket address behind each URL.
#[derive(Default)]
struct WebSockets(Arc<Mutex<BTreeMap<String, (String, SocketAddr)>>>);

#[async_trait]
impl Network for WebSockets {
    async fn build(&self, node: &str, builder: TcpBuilder, relays: Arc<Relays>) -> (String, TcpTransport) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let url = format!("ws://{address}/mesh");
        self.0.lock().insert(url.clone(), (node.to_owned(), address));
        let (servers, node) = (self.0.clone(), node.to_owned());
        // Each dial gets a relay of its own.
        let dial_relay = move |url: String| {
            let (peer, address) = servers.lock()[&url].clone();
            let (pair, relays) = ([node.clone(), peer], relays.clone());
            async move {
                let relay = TcpListener::bind("127.0.0.1:0").await?;
                let url = format!("ws://{}/mesh", relay.local_addr()?);
                let carry = async {
                    let (near, far) = (relay.accept().await?.0, TcpStream::connect(address).await?);
                    near.set_nodelay(true).and(far.set_nodelay(true))?;
                    relays.carry(pair, near, far);
                    Ok(())
                };
                tokio::try_join!(dial(url), carry).map(|(socket, ())| socket)
            }
        };
        let transport = builder.advertise(&url).build_with(serve(listener, Router::new()), dial_relay);
        (url, transport.unwrap())
    }
}

muster_router::transport_conformance!(Relayed<WebSockets>);

#[test]
fn three_nodes_broadcast() {
    main().unwrap();
}
