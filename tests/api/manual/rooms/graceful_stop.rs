#[tokio::main]
async fn main() -> Result<(), Error> {
    use tokio::signal::unix::{SignalKind, signal};

    let listener = TcpListener::bind(env::var("HTTP")?).await?;
    let muster = start_node().await?;
    muster.until_ready(Duration::from_secs(60)).await?;
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        result = serve(listener, muster.clone()) => result?,
        _ = terminate.recv() => {}
        _ = tokio::signal::ctrl_c() => {}
    }
    muster.graceful_shutdown(Duration::from_secs(20)).await?;
    Ok(())
}
