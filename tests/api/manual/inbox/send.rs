async fn send_to_room(
    mut stream: SplitStream<WebSocket>,
    muster: &Muster,
    room: &str,
    sender: MemberId,
) -> Result<(), Error> {
    // A client that is alive answers the pings. The timeout ends the connection of any other.
    while let Some(message) = timeout(3 * PING_INTERVAL, stream.next()).await? {
        let Message::Text(text) = message? else { continue };
        let options = BroadcastOptions::default().except(sender.clone());
        let receipt = muster.broadcast_with(room, text, options).await?;
        if !receipt.skipped.is_empty() {
            eprintln!("not confirmed by {:?}", receipt.skipped);
        }
    }
    Ok(())
}
