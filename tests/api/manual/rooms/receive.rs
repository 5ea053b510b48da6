async fn chat(socket: WebSocket, muster: &Muster, room: &str) -> Result<(), Error> {
    let inbox = muster.inbox();
    inbox.join(room).await?;
    let member = inbox.id().clone();
    let (mut sink, stream) = socket.split();
    sink.send(Message::text("joined")).await?;
    // Run both directions together, so that the inbox is read while a broadcast waits.
    tokio::select! {
        result = send_to_client(inbox, sink) => result,
        result = send_to_room(stream, muster, room, member) => result,
    }
}

async fn send_to_client(mut inbox: Inbox, mut sink: SplitSink<WebSocket, Message>) -> Result<(), Error> {
    while let Some(received) = inbox.recv().await {
        let text = match received {
            Received::Message(message) => format!("text {}", String::from_utf8_lossy(message.payload())),
            Received::Gap(_) => "reload".to_owned(),
        };
        sink.send(Message::text(text)).await?;
    }
    Ok(()) // This node has stopped.
}
