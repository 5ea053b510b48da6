#[tokio::main]
async fn main() -> Result<(), Error> {
    let listener = TcpListener::bind(env::var("HTTP")?).await?;
    let muster = start_node().await?;
    let served = serve(listener, muster.clone()).await;
    muster.graceful_shutdown(Duration::from_secs(20)).await?;
    served
}

async fn start_node() -> Result<Muster, Error> {
    let network = muster_router::transport::memory::Network::new();
    Ok(Muster::builder("chat").transport(network.node("a")).start().await?)
}
