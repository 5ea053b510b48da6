//! The route `/history/ROOM`.

use serde_json::json;

use super::*;

/// Follows the lobby, and returns the client with the position in its `joined`.
fn follow(deployment: &Deployment, node: usize, query: &str) -> (Client, String) {
    let mut client = deployment.connect(node, &format!("/history/lobby{query}")).unwrap();
    let joined = client.next().unwrap();
    assert_eq!(joined["joined"], "lobby", "{joined}");
    (client, joined["position"].as_str().unwrap().to_owned())
}

/// Reads until `texts` texts and `confirmations` confirmations have arrived, and returns the texts' events.
fn read(client: &mut Client, texts: usize, confirmations: u64) -> Vec<Value> {
    let mut events = Vec::new();
    let mut confirmed = 0;
    while events.len() < texts || confirmed < confirmations {
        let event = client.next().unwrap();
        if event.get("text").is_some() {
            events.push(event);
        } else {
            confirmed += 1;
            assert_eq!(event, json!({ "sent": confirmed }), "a confirmation carries no position");
        }
    }
    events
}

#[test]
fn texts_have_one_order_and_a_client_resumes_after_a_rollout() {
    let _permit = RunPermit::exclusive();
    let deployment = Deployment::new(2);
    let mut nodes = [0, 1].map(|node| deployment.start(node, &[]));
    for node in [0, 1] {
        deployment.until(node, "/started", "200 OK");
    }
    let (mut ada, start) = follow(&deployment, 0, "");
    let (mut bob, _) = follow(&deployment, 1, "");
    let mut in_room = deployment.join(0);
    for number in 0..20 {
        ada.0.send(Message::text(format!("ada \"{number}\""))).unwrap();
        bob.0.send(Message::text(format!("bob \"{number}\""))).unwrap();
    }
    let texts = read(&mut ada, 40, 20);
    assert_eq!(read(&mut bob, 40, 20), texts);
    let of_ada =
        texts.iter().map(|event| event["text"].as_str().unwrap()).filter(|text| text.starts_with('a'));
    assert!(of_ada.eq((0..20).map(|number| format!("ada \"{number}\""))), "{texts:?}");

    in_room.0.send(Message::binary(vec![1])).unwrap();
    assert!(in_room.next().unwrap().get("error").is_some(), "the room of the same name is separate");
    drop((ada, bob, in_room));

    for (node, process) in nodes.iter_mut().enumerate() {
        process.signal("TERM").unwrap();
        assert!(process.wait().unwrap().success());
        *process = deployment.start(node, &[]);
        deployment.until(node, "/started", "200 OK");
    }
    let (mut from_start, _) = follow(&deployment, 1, &format!("?after={start}"));
    assert_eq!(read(&mut from_start, 40, 0), texts);
    let seen = texts[29]["position"].as_str().unwrap();
    let (mut resumed, position) = follow(&deployment, 0, &format!("?after={seen}"));
    assert_eq!(position, seen);
    assert_eq!(read(&mut resumed, 10, 0), texts[30..]);

    let (mut new, _) = follow(&deployment, 0, "");
    new.0.send(Message::text("latest")).unwrap();
    let latest = read(&mut new, 1, 1);
    assert_eq!(latest[0]["text"], "latest");
    assert_eq!(read(&mut resumed, 1, 0), latest);
}

#[test]
fn a_bad_position_is_an_error_and_a_lost_one_is_a_reset() {
    let _permit = RunPermit::exclusive();
    let deployment = Deployment::new(1);
    let mut node = deployment.start(0, &[("MIN_NODES", "1")]);
    deployment.until(0, "/started", "200 OK");
    let (mut client, _) = follow(&deployment, 0, "");
    client.0.send(Message::text("hello")).unwrap();
    let position = read(&mut client, 1, 1)[0]["position"].as_str().unwrap().to_owned();

    let cases = [
        ("/history/lobby?after=7".to_owned(), "position"),
        (format!("/history/other?after={position}"), "belongs to another group"),
    ];
    for (path, cause) in cases {
        let mut refused = deployment.connect(0, &path).unwrap();
        let event = refused.next().unwrap();
        assert!(event["error"].as_str().unwrap().contains(cause), "{event}");
        assert!(
            matches!(refused.0.read().unwrap(), Message::Close(Some(close)) if close.code == 1000.into())
        );
    }

    node.kill().unwrap();
    let _restarted = deployment.start(0, &[("MIN_NODES", "1")]);
    deployment.until(0, "/started", "200 OK");
    let (mut resumed, _) = follow(&deployment, 0, &format!("?after={position}"));
    let reset = resumed.next().unwrap();
    assert_eq!(reset["reset"], "lost", "{reset}");
    assert!(reset["position"].is_string(), "{reset}");
}
