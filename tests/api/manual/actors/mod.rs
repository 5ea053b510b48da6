//! Runs the actor of the guide's section "With a database".

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use muster_router::{Muster, transport::memory::Network};
use tokio::time::sleep;

include!("editor.rs");

#[test]
fn the_guide_shows_the_editor() {
    let guide = include_str!("../../../../src/guide/actors.md").replace("\r\n", "\n");
    assert!(guide.contains(&include_str!("editor.rs").replace("\r\n", "\n")));
}

/// A stand-in for a database.
#[derive(Clone, Default)]
struct Database {
    rows: Arc<Mutex<BTreeMap<String, Row>>>,
    /// The time that the next save spends on its way. It arrives even if its caller has given up.
    next_delay: Arc<Mutex<Duration>>,
}

#[derive(Default)]
struct Row {
    token: u64,
    document: Document,
}

impl Database {
    async fn load(&self, name: &str, token: u64) -> Result<Document, String> {
        self.with_row(name, token, |row| row.document.clone())
    }

    async fn save(&self, name: &str, token: u64, document: &Document) -> Result<(), String> {
        let (database, name, document) = (self.clone(), name.to_owned(), document.clone());
        let delay = std::mem::take(&mut *self.next_delay.lock().unwrap());
        let query = tokio::spawn(async move {
            sleep(delay).await;
            database.with_row(&name, token, |row| {
                if row.document.revision + 1 != document.revision {
                    return Err("another save has come in between".to_owned());
                }
                row.document = document;
                Ok(())
            })?
        });
        query.await.unwrap()
    }

    fn with_row<T>(&self, name: &str, token: u64, query: impl FnOnce(&mut Row) -> T) -> Result<T, String> {
        let mut rows = self.rows.lock().unwrap();
        let row = rows.entry(name.to_owned()).or_default();
        if token < row.token {
            return Err("a later actor has this document".into());
        }
        row.token = token;
        Ok(query(row))
    }
}

#[tokio::test(start_paused = true)]
async fn the_editor_keeps_each_confirmed_edit() -> Result<(), Box<dyn std::error::Error>> {
    let network = Network::new();
    let database = Database::default();
    let mut nodes = BTreeMap::new();
    let mut guards = Vec::new();
    for name in ["a", "b", "c", "d"] {
        let node = Muster::builder("docs").transport(network.node(name)).min_nodes(3).start().await?;
        let database = database.clone();
        let run = move |context, _| editor(name, database.clone(), context);
        guards.push(node.serve_actors("editors", run)?);
        nodes.insert(name.to_owned(), node);
    }
    while !nodes.values().all(|node| node.health().started.ok) {
        sleep(Duration::from_secs(1)).await;
    }

    // The first message starts the actor. When its node shuts down, it moves.
    let (_, host) = append(&nodes, "Hello").await?;
    let stopping = nodes.remove(&host).ok_or("no such node")?;
    stopping.graceful_shutdown(Duration::from_secs(20)).await?;
    let (text, _) = append(&nodes, ", world").await?;
    assert_eq!(text, "Hello, world");

    // A save times out, and reaches the database after a later one.
    *database.next_delay.lock().unwrap() = 2 * QUERY_TIMEOUT;
    assert!(append(&nodes, " (late)").await.unwrap_err().contains("may not have been saved"));
    append(&nodes, ".").await?;
    sleep(2 * QUERY_TIMEOUT).await;

    // The node crashes as soon as it has confirmed an edit.
    let (_, host) = append(&nodes, " Saved").await?;
    network.crash(&host);
    nodes.remove(&host).ok_or("no such node")?.shutdown().await;

    // Another node takes over, and its actor loads the last save.
    sleep(Duration::from_secs(10)).await;
    let (text, _) = append(&nodes, "!").await?;
    assert_eq!(text, "Hello, world. Saved!");
    Ok(())
}

/// Calls the actor of the document "notes" from any node.
async fn append(nodes: &BTreeMap<String, Muster>, text: &str) -> Result<(String, String), String> {
    let node = nodes.values().next().ok_or("no node is left")?;
    let notes = node.actor::<Editor>("editors", "notes");
    notes.call(text.to_owned()).await.map_err(|error| error.to_string())
}
