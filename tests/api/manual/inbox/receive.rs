async fn chat(socket: WebSocket, muster: &Muster, room: &str) -> Result<(), Error> {
    let inbox = muster.inbox();
    inbox.join(room).await?;
    check_access(room).await?;
    let member = inbox.id().clone();
    let (mut sink, stream) = socket.split();
    sink.send(Message::text("joined")).await?;
    // Run both directions together, so that the inbox is read while a broadcast waits.
    tokio::select! {
        result = send_to_client(inbox, sink, room) => result,
        result = send_to_room(stream, muster, room, member) => result,
    }
}

async fn send_to_client(
    mut inbox: Inbox,
    mut sink: SplitSink<WebSocket, Message>,
    room: &str,
) -> Result<(), Error> {
    let mut reload_at = None;
    let mut pings = interval_at(Instant::now() + PING_INTERVAL, PING_INTERVAL);
    loop {
        let text = tokio::select! {
            received = inbox.recv() => match received {
                Some(Received::Message(message)) => format!("text {}", String::from_utf8_lossy(message.payload())),
                Some(Received::Gap(gap)) if gap.cause() != GapCause::Removed => {
                    if gap.cause() == GapCause::PresumedDead {
                        check_access(room).await?; // This node may have missed a removal.
                    }
                    let delay = Duration::from_millis(RandomState::new().hash_one(()) % 3000);
                    reload_at.get_or_insert(Instant::now() + delay);
                    continue;
                }
                _ => return Ok(()), // The member was removed, or this node has stopped.
            },
            () = sleep_until(reload_at.unwrap_or_else(Instant::now)), if reload_at.is_some() => {
                reload_at = None;
                "reload".to_owned()
            }
            _ = pings.tick() => {
                sink.send(Message::Ping(Default::default())).await?;
                continue;
            }
        };
        sink.send(Message::text(text)).await?;
    }
}

/// AUTHORIZATION: here, every room but one is open to all. Look up the user's access in your database.
async fn check_access(room: &str) -> Result<(), Error> {
    if room == "staff" { Err("you may not enter this room".into()) } else { Ok(()) }
}
