//! The limit: a server on one thread that only writes each text's frame to the clients of its room.
//!
//! It has no cluster, encoding, confirmations or client queues, and relies on the load to read all the time.

use std::cell::RefCell;
use std::collections::HashMap;
use std::net::Ipv4Addr;
use std::rc::Rc;

use anyhow::{Context, Result};
use tokio::io::AsyncWriteExt;
use tokio::net::tcp::OwnedWriteHalf;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Mutex;
use tokio::task::spawn_local;
use tungstenite::handshake::derive_accept_key;

use crate::frame::{Frame, Reader, TEXT};

/// Enough for the load's upgrade request, and for two of its texts.
const BUFFER_BYTES: usize = 256;

/// The rooms by their paths.
type Rooms = RefCell<HashMap<String, Rc<Room>>>;

#[derive(Default)]
struct Room {
    /// The frames for the next round of writes.
    pending: RefCell<Vec<u8>>,
    /// Locked for one round of writes.
    members: Mutex<Vec<OwnedWriteHalf>>,
}

impl Room {
    /// Writes the pending frames. Those that arrive during one round share each member's write in the next.
    async fn flush(&self) {
        let mut members = self.members.lock().await;
        let frames = self.pending.take();
        if frames.is_empty() {
            return;
        }
        for member in members.iter_mut() {
            let _disconnected = member.write_all(&frames).await;
        }
    }
}

pub async fn serve(port: u16) -> Result<()> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await;
    let listener = listener.with_context(|| format!("cannot listen on port {port}"))?;
    let rooms = Rc::new(Rooms::default());
    loop {
        let (socket, _) = listener.accept().await.context("cannot accept a client")?;
        let rooms = rooms.clone();
        spawn_local(async move {
            if let Err(error) = serve_client(socket, &rooms).await {
                eprintln!("a client has ended: {error:#}");
            }
        });
    }
}

async fn serve_client(socket: TcpStream, rooms: &Rooms) -> Result<()> {
    socket.set_nodelay(true)?;
    let (input, mut writer) = socket.into_split();
    let mut reader = Reader::new(input, BUFFER_BYTES);
    let Some(upgrade) = Upgrade::parse(reader.read_head().await?)? else {
        return Ok(writer.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n").await?);
    };
    writer.write_all(&upgrade.response()?).await?;
    let room = rooms.borrow_mut().entry(upgrade.path).or_default().clone();
    room.members.lock().await.push(writer);
    loop {
        while let Some(frame) = reader.next_frame()? {
            if frame.opcode == TEXT {
                frame.append_as_server(&mut room.pending.borrow_mut())?;
            }
        }
        room.flush().await;
        reader.fill().await?;
    }
}

struct Upgrade {
    path: String,
    accept_key: String,
}

impl Upgrade {
    /// Returns `None` for a plain request, such as the probe of `/serving`.
    fn parse(head: &[u8]) -> Result<Option<Self>> {
        let mut headers = [httparse::EMPTY_HEADER; 16];
        let mut request = httparse::Request::new(&mut headers);
        request.parse(head)?;
        let path = request.path.context("the request has no path")?.to_owned();
        let key = request.headers.iter().find(|header| header.name.eq_ignore_ascii_case("Sec-WebSocket-Key"));
        Ok(key.map(|key| Self { path, accept_key: derive_accept_key(key.value) }))
    }

    /// Returns the HTTP response, followed by the greeting.
    fn response(&self) -> Result<Vec<u8>> {
        let head = format!(
            "HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
             Sec-WebSocket-Accept: {}\r\n\r\n",
            self.accept_key
        );
        let mut bytes = head.into_bytes();
        Frame { opcode: TEXT, payload: br#"{"joined":true}"# }.append_as_server(&mut bytes)?;
        Ok(bytes)
    }
}
