use muster_router::testing::conformance::{SocketHarness, SocketNetwork};

/// The socket files of one test.
#[derive(Default)]
struct UnixSockets(std::sync::Mutex<Vec<String>>);

impl SocketNetwork for UnixSockets {
    async fn build(&self, node: TcpBuilder, id: &str) -> Result<TcpTransport, Box<dyn std::error::Error>> {
        let path = format!("/tmp/{id}.sock");
        self.0.lock().unwrap().push(path.clone());
        unix_transport(node, &path)
    }
}

impl Drop for UnixSockets {
    fn drop(&mut self) {
        for path in self.0.lock().unwrap().iter() {
            let _ = std::fs::remove_file(path);
        }
    }
}

muster_router::transport_conformance!(SocketHarness<UnixSockets>);
