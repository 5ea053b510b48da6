use futures_util::stream;
use muster_router::transport::tcp::{Socket, TcpBuilder, TcpTransport};
use tokio::net::{UnixListener, UnixStream};

/// Runs the mesh over Unix sockets. This node listens at `path`, and seeds are the paths of other nodes.
fn unix_transport(node: TcpBuilder, path: &str) -> Result<TcpTransport, Box<dyn std::error::Error>> {
    let listener = UnixListener::bind(path)?;
    let incoming = stream::poll_fn(move |context| {
        listener.poll_accept(context).map_ok(|(stream, _)| Socket::new(stream)).map(Some)
    });
    let dial = |path| async { UnixStream::connect(path).await.map(Socket::new) };
    Ok(node.advertise(path).build_with(incoming, dial)?)
}
