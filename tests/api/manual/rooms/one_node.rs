#[tokio::main]
async fn main() -> Result<(), Error> {
    let listener = TcpListener::bind(env::var("HTTP")?).await?;
    let muster = start_node().await?;
    muster.until_ready(Duration::from_secs(60)).await?;
    serve(listener, muster).await
}

async fn start_node() -> Result<Muster, Error> {
    let network = muster_router::transport::memory::Network::new();
    Ok(Muster::builder("chat").transport(network.node("a")).start().await?)
}
