use std::time::Duration;
use muster_router::actors::{Actor, Context, Event};
use tokio::time::timeout;

/// A query that hangs must not keep the actor from its messages for longer than this.
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Default)]
struct Document {
    text: String,
    /// The number of saves so far.
    revision: u64,
}

struct Editor;

impl Actor for Editor {
    type Message = String; // Text to append.
    type Reply = (String, String); // The whole text, and the node that runs the actor.
    type Error = String;
    type State = (); // Every actor loads the document, so there is nothing to hand over.
}

async fn editor(node: &str, database: Database, mut context: Context<Editor>) -> Result<(), String> {
    let name = context.key().as_str().ok_or("the key is not a string")?.to_owned();
    let token = context.token();
    let mut document = database.load(&name, token).await?; // Rule 2: this locks the predecessors out.
    while let Event::Message(text, reply) = context.next().await {
        document.text.push_str(&text);
        document.revision += 1;
        let saved = timeout(QUERY_TIMEOUT, database.save(&name, token, &document)).await;
        if let Err(error) = saved.unwrap_or_else(|_| Err("the query timed out".into())) {
            reply.send(Err(format!("the edit may not have been saved: {error}")));
            return Err(error); // Rule 3.
        }
        reply.send(Ok((document.text.clone(), node.to_owned()))); // Rule 1.
    }
    Ok(())
}
