//! Files that never change, each on two nodes.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use muster_router::{Muster, MusterBuilder};
use parking_lot::Mutex;

use super::Error;

const TIMEOUT: Duration = Duration::from_secs(5);

/// Stores a file on the first two nodes for its name, or on the only node.
pub(crate) async fn store(muster: &Muster, name: &str, content: &str) -> Result<(), Error> {
    let ring = muster.ring();
    if ring.is_empty() {
        return Err("this node has stopped".into());
    }
    for node in ring.owners(name, 2) {
        muster.request(node, "files.store", serde_json::to_vec(&(name, content))?, TIMEOUT).await?;
    }
    Ok(())
}

/// Returns a file from the first of its nodes that answers and has it.
pub(crate) async fn load(muster: &Muster, name: &str) -> Result<String, Error> {
    for node in muster.ring().owners(name, 2) {
        if let Ok(reply) = muster.request(node, "files.load", name.to_owned(), TIMEOUT).await
            && let Some(content) = serde_json::from_slice(&reply)?
        {
            return Ok(content);
        }
    }
    Err(format!("no node has returned {name}").into())
}

pub(crate) fn serve(node: MusterBuilder) -> MusterBuilder {
    let files = Arc::new(Mutex::new(HashMap::<String, String>::new()));
    let stored = files.clone();
    node.serve("files.store", move |request| {
        if let Ok((name, content)) = serde_json::from_slice(&request.payload) {
            stored.lock().insert(name, content);
        }
        std::future::ready("")
    })
    .serve("files.load", move |request| {
        let name = String::from_utf8_lossy(&request.payload);
        std::future::ready(serde_json::to_vec(&files.lock().get(&*name)).unwrap_or_default())
    })
}
