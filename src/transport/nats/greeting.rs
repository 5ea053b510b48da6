//! Finds the servers that are responsive. A NATS server *greets* each new connection with an `INFO` line. A suspended
//! server *hangs*: its host still accepts connections, but no greeting follows.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use async_nats::{ReconnectToServer, Server, ServerAddr};
use futures_util::future::join_all;
use tokio::net::TcpStream;

use super::within;
use crate::runtime::sync::Mutex;

/// A server that neither greets nor refuses the connection within this time counts as hanging.
const GREETING_TIMEOUT: Duration = Duration::from_millis(250);

/// Returns the start of the server's `INFO` line. A server that expects TLS or a WebSocket handshake first sends none.
async fn greeting(server: &ServerAddr) -> io::Result<String> {
    let stream = TcpStream::connect((server.host(), server.port())).await?;
    let mut bytes = vec![0; 1024];
    let len = stream.peek(&mut bytes).await?;
    bytes.truncate(len);
    if len == 0 {
        Err(io::ErrorKind::UnexpectedEof.into())
    } else {
        Ok(String::from_utf8_lossy(&bytes).into())
    }
}

/// Returns the greeting of each server, or `None` if it hangs.
async fn greetings(pool: &[Server]) -> Vec<Option<io::Result<String>>> {
    let mut waits = Vec::new();
    for server in pool {
        waits.push(within(GREETING_TIMEOUT, greeting(&server.addr)));
    }
    join_all(waits).await
}

/// Returns whether a reconnect would help a client that hears nothing from the server with the id `silent`.
///
/// It would not if no server greets. Nor would it if that server greets and no address hangs: the cause is then a
/// full uplink or a revoked subscription.
pub(super) async fn reconnect_helps(pool: &[Server], silent: &str) -> bool {
    let answers = greetings(pool).await;
    let greeted = || answers.iter().flatten().flatten();
    let any_greets = greeted().next().is_some();
    let any_hangs = answers.iter().any(Option::is_none);
    let silent_one_greets = greeted().any(|info| info.contains(silent));
    any_greets && (any_hangs || !silent_one_greets)
}

/// Keeps a reconnecting client from servers that would cost it a whole connection timeout.
#[derive(Clone, Default)]
pub(super) struct ServerChoice {
    /// The latest choice, as it was before the client tried it.
    last: Arc<Mutex<Option<Server>>>,
}

impl ServerChoice {
    /// Returns the first server that greets, if any server hangs. Otherwise the client chooses, at random or in
    /// order. Its options do not reveal which, and the first responsive server is a valid choice for both.
    pub(super) async fn choose(self, pool: Vec<Server>) -> Option<ReconnectToServer> {
        // A server may greet and then fail the handshake every time. After a failed choice, the client therefore
        // chooses the next server itself.
        let last = self.last.lock().take();
        let failed = |last: Server| {
            pool.iter()
                .any(|server| server.addr == last.addr && server.failed_attempts > last.failed_attempts)
        };
        if pool.len() < 2 || !pool.iter().any(|server| server.did_connect) || last.is_some_and(failed) {
            return None;
        }
        let answers = greetings(&pool).await;
        if answers.iter().all(Option::is_some) {
            return None;
        }
        let (server, _) = pool.iter().zip(answers).find(|(_, answer)| matches!(answer, Some(Ok(_))))?;
        *self.last.lock() = Some(server.clone());
        Some(ReconnectToServer { addr: server.addr.clone(), delay: None })
    }
}
