//! Runs the conformance suite on the transport that opens the `own_transport` guide.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use async_trait::async_trait;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::relayed::{Network, Relayed, Relays};

include!("unix_transport.rs");

#[test]
fn the_guide_shows_this_code() {
    let guide = include_str!("../../../src/guide/own_transport.md");
    assert!(guide.contains(include_str!("unix_transport.rs")), "the guide and unix_transport.rs differ");
}

/// A temporary directory for the sockets.
struct Directory(PathBuf);

impl Default for Directory {
    fn default() -> Self {
        static COUNT: AtomicUsize = AtomicUsize::new(0);
        let name = format!("muster-unix-{}-{}", std::process::id(), COUNT.fetch_add(1, Ordering::Relaxed));
        let path = std::env::temp_dir().join(name);
        std::fs::create_dir_all(&path).unwrap();
        Self(path)
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

#[async_trait]
impl Network for Directory {
    async fn build(&self, node: &str, builder: TcpBuilder, relays: Arc<Relays>) -> (String, TcpTransport) {
        let path = self.0.join(node).to_str().unwrap().to_owned();
        let _ = std::fs::remove_file(&path);
        let transport = unix_transport(builder, &path).unwrap();
        // The relay takes the node's place at the advertised path.
        let (node, hidden) = (node.to_owned(), format!("{path}.hidden"));
        std::fs::rename(&path, &hidden).unwrap();
        let relay = UnixListener::bind(&path).unwrap();
        tokio::spawn(async move {
            while let Ok((near, _)) = relay.accept().await {
                let _ = forward(near, &node, &hidden, &relays).await;
            }
        });
        (path, transport)
    }
}

async fn forward(mut near: UnixStream, node: &str, path: &str, relays: &Relays) -> std::io::Result<()> {
    // A preamble has a header of ten bytes, then the length of the dialler's name, then that name.
    let mut header = [0; 11];
    near.read_exact(&mut header).await?;
    let mut name = vec![0; header[10].into()];
    near.read_exact(&mut name).await?;
    let mut far = UnixStream::connect(path).await?;
    far.write_all(&[&header[..], &name].concat()).await?;
    relays.carry([String::from_utf8(name).unwrap(), node.to_owned()], near, far);
    Ok(())
}

muster_router::transport_conformance!(Relayed<Directory>);
