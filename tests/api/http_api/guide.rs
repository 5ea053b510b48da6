//! Compiles and runs the Rust code of the publishing guide.

use std::error::Error;

use muster_router::http_api::{Access, HttpApi};

use super::*;

async fn mount(app: Router, muster: &Muster, token: &str) -> Result<Router, Box<dyn Error>> {
    let history = muster.history("rooms").await?;
    let api = HttpApi::new(muster, Access::tokens([token])?).history(history);
    Ok(app.nest("/api", api.router()))
}

#[tokio::test(start_paused = true)]
async fn the_code_of_the_guide_mounts_the_api() {
    let guide = include_str!("../../../src/guide/publishing.md").replace("\r\n", "\n");
    let (_, rest) = guide.split_once("```rust,ignore\n").unwrap();
    let (code, _) = rest.split_once("```").unwrap();
    let this_file = include_str!("guide.rs").replace("\r\n", "\n");
    assert!(code.split("\n\n").all(|item| this_file.contains(item)), "{code}");

    let [node] = cluster(&Network::new(), ["a"]).await;
    let client = Client::serving(mount(Router::new(), &node, TOKEN).await.unwrap());
    assert_eq!(client.call("POST /history?name=rooms&group=g", "").await.0, 200);
}
