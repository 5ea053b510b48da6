//! Runs the `curl` lines of the publishing guide against three processes.

use serde_json::json;

use super::*;

const GUIDE: &str = include_str!("../../../src/guide/publishing.md");

fn curl(line: &str, address: &str) -> Value {
    let mut shell = Command::new("sh");
    shell.args(["-c", line]).env("no_proxy", "*");
    shell.env("API", format!("http://{address}/api"));
    shell.env("AUTH", format!("Authorization: Bearer {API_TOKEN}"));
    let output = shell.output().unwrap();
    serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{line}: {output:?}"))
}

/// Runs every line on the node `caller`, with the members on `holder`. Returns the position in the history.
fn run_guide(
    deployment: &Deployment,
    caller: usize,
    holder: usize,
    restarting: Option<usize>,
    bystander: &mut Client,
) -> Value {
    let mut users = ["?user=7", "?user=8"].map(|query| deployment.try_join(holder, query).unwrap());
    let lines = GUIDE.lines().filter(|line| line.starts_with("curl "));
    let answers: Vec<Value> = lines.map(|line| curl(line, &deployment.addresses[caller][1])).collect();
    let position = &answers[4]["position"];
    let results = &answers[5]["results"];
    let stored = json!([{ "position": position, "payload": "paid" }]);
    assert!(results[0]["position"].is_string(), "{answers:?}");
    let expected = [
        json!({ "skipped": [] }),
        json!({ "skipped": [] }),
        json!({ "count": 2, "skipped": [] }),
        json!({ "count": 1, "skipped": [] }),
        json!({ "position": position, "repeat": answers[4]["repeat"] }),
        json!({ "results": results }),
        json!({ "messages": stored, "next": position, "has_more": false }),
        json!({ "position": answers[7]["position"], "offset": 2 }),
        json!({}),
        json!({ "count": 3, "missing": [] }),
        json!({ "groups": ["user:7", "user:8"], "missing": [] }),
        json!({ "entries": [], "missing": [] }),
        json!({ "entries": 0, "keys": 0, "missing": [] }),
        json!({ "count": 1, "missing": [], "outdated": [] }),
        json!({ "count": 1, "missing": [], "outdated": [] }),
    ];
    // A call that meets the node at the moment of its exit may name it.
    let restarting = json!(restarting.map(|node| format!("n{node}")));
    let mut settled = answers.clone();
    for field in settled.iter_mut().flat_map(|answer| answer.as_object_mut().unwrap()) {
        if let (name, Value::Array(nodes)) = field
            && name != "outdated"
        {
            nodes.retain(|node| *node != restarting);
        }
    }
    assert_eq!(settled, expected);
    for client in users.iter_mut().chain([bystander]) {
        for text in ["hello", "notice", "one", "two", r#"{"n":3}"#] {
            assert_eq!(client.next(), Some(json!({ "text": text })));
        }
    }
    for user in &mut users {
        assert_eq!([user.next(), user.next()], [Some(json!({ "removed": true })), None]);
    }
    position.clone()
}

#[test]
fn the_curl_lines_of_the_guide_work_during_a_rollout() {
    if Command::new("curl").arg("--version").output().is_err() {
        assert!(std::env::var_os("MUSTER_REQUIRE_ALL").is_none(), "there is no curl on the PATH");
        return println!("skipped: there is no curl on the PATH");
    }
    let _permit = RunPermit::exclusive();
    let deployment = Deployment::new(3);
    let file = std::env::temp_dir().join(format!("muster-api-token-{}", std::process::id()));
    std::fs::write(&file, format!("the-previous-token\n{API_TOKEN}\n")).unwrap();
    let start = |node| deployment.start(node, &[("API_TOKEN_FILE", file.to_str().unwrap())]);
    let mut nodes = [0, 1, 2].map(start);
    for node in 0..3 {
        deployment.until(node, "/metrics", &format!(r#"muster_nodes{{scope="rooms",node="n{node}"}} 3"#));
        deployment.until(node, "/safe-to-restart", "200 OK");
    }
    let error = curl(r#"curl -H "$AUTH" "$API/count""#, &deployment.addresses[0][1]);
    assert!(GUIDE.contains(&error.to_string()), "{error}");

    let mut positions = Vec::new();
    for (node, process) in nodes.iter_mut().enumerate() {
        let [holder, caller] = [1, 2].map(|offset| (node + offset) % 3);
        let mut bystander = deployment.join(holder);
        let mut run = |caller, restarting| {
            positions.push(run_guide(&deployment, caller, holder, restarting, &mut bystander))
        };
        run(node, None);
        std::thread::scope(|scope| {
            let restart = scope.spawn(|| {
                process.signal("TERM").unwrap();
                assert!(process.wait().unwrap().success());
                *process = start(node);
                deployment.until(node, "/started", "200 OK");
            });
            while !restart.is_finished() {
                run(caller, Some(node));
            }
        });
        run(node, None);
        drop(bystander);
        deployment.until(
            holder,
            "/metrics",
            &format!(r#"muster_members{{scope="rooms",node="n{holder}"}} 0"#),
        );
    }
    std::fs::remove_file(file).unwrap();
    println!("{} runs of the guide", positions.len());
    positions.dedup();
    assert_eq!(positions.len(), 1, "the idempotency key must survive the rollout");
}
