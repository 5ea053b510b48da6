async fn start_node() -> Result<Muster, Error> {
    let transport = muster_router::transport::tcp::TcpTransport::builder(env::var("NODE")?)
        .listen(env::var("MESH")?)
        .seed(env::var("SEEDS")?)
        .build()?;
    Ok(Muster::builder("chat").transport(transport).min_nodes(2).start().await?)
}
