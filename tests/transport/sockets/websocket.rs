//! The tests of `examples/custom_transport.rs`, which includes this file.

use muster_router::testing::conformance::{SocketHarness, SocketNetwork};
use muster_router::transport::tcp::TcpBuilder;

use super::*;

#[derive(Default)]
struct WebSockets;

impl SocketNetwork for WebSockets {
    async fn build(&self, node: TcpBuilder, _: &str) -> Result<TcpTransport, Box<dyn Error>> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let url = format!("ws://{}/mesh", listener.local_addr()?);
        Ok(node.advertise(url).build_with(serve(listener, Router::new()), dial)?)
    }
}

muster_router::transport_conformance!(SocketHarness<WebSockets>);

#[test]
fn three_nodes_broadcast() {
    main().unwrap();
}
