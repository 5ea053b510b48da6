//! Many keys, and many nodes.

use tokio::task::JoinSet;

use super::*;

/// An actor that takes 20 ms for each call, and records nothing.
async fn steady(mut context: Context<List>, _: Start<State>) -> Result<State, String> {
    while let Event::Message(_, reply) = context.next().await {
        sleep(SECOND / 50).await;
        reply.send(Ok(Vec::new()));
    }
    Ok(State::default())
}

async fn serve_on(network: &Network, count: usize) -> Vec<(Muster, Serving)> {
    let mut nodes = Vec::new();
    for number in 0..count {
        let muster = start(network, &format!("n{number}")).await;
        let serving = muster.serve_actors("lists", steady).unwrap();
        nodes.push((muster, serving));
    }
    sleep(2 * SECOND).await;
    nodes
}

#[tokio::test(start_paused = true)]
async fn two_thousand_keys_answer_at_least_30_000_calls_a_second() {
    let network = Network::new();
    network.rule("*", "*", Fault::Delay(SECOND / 1000..SECOND / 500));
    let nodes = serve_on(&network, 3).await;
    let began = Instant::now();
    let mut callers = JoinSet::new();
    for key in 0..2000 {
        let room = list(&nodes[key % 3].0, &key.to_string());
        callers.spawn(async move {
            for _ in 0..2 {
                room.call(Command::Get).await.unwrap();
            }
        });
    }
    callers.join_all().await;
    let rate = 4000.0 / began.elapsed().as_secs_f64();
    println!("{rate:.0} calls a second");
    assert!(rate >= 30_000.0, "{rate}");
}

#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation; a unit test covers the placement")]
async fn each_of_many_nodes_has_nearly_an_equal_share() {
    for count in [10, 16] {
        let nodes = serve_on(&Network::new(), count).await;
        let rooms: Vec<_> = (0..2000).map(|key| list(&nodes[0].0, &format!("room:{key}"))).collect();
        assert!(join_all(rooms.iter().map(|room| room.call(Command::Get))).await.iter().all(Result::is_ok));
        for (node, _) in &nodes {
            let share = metric(node, "muster_service_actors") as f64 * count as f64 / 2000.0;
            assert!((0.65..=1.35).contains(&share), "{share} of an equal share on {count} nodes");
        }
    }
}

// Catches: a few busy keys whose waiting calls use up the caller's whole budget, so that no other key can be called.
#[tokio::test(start_paused = true)]
async fn busy_keys_leave_capacity_for_the_others() {
    let world = World::new(config(1), &["a"]).await;
    let a = world.node("a");
    for key in 0..14 {
        let busy = list(&a, &key.to_string());
        for _ in 0..(1600 >> key) + 2 {
            busy.send(Command::Sleep(LIMIT)).await.unwrap();
        }
        sleep(SECOND / 100).await;
    }
    assert_eq!(list(&a, "other").timeout(SECOND).call(Command::Get).await, Ok(vec![]));
}

// Catches: a stuck key whose one-way messages use up the capacity of all keys, or are not bounded.
#[tokio::test(start_paused = true)]
async fn a_stuck_key_fills_only_its_own_share_of_the_outbox() {
    struct Large;

    impl Actor for Large {
        type Message = bytes::Bytes;
        type Reply = ();
        type Error = ();
        type State = ();
    }

    let a = start(&Network::new(), "a").await;
    let _serving = a.serve_actors("large", |mut context: Context<Large>, _| async move {
        while context.key().as_str() != Some("stuck") && matches!(context.next().await, Event::Message(..)) {}
        std::future::pending().await
    });
    let message = bytes::Bytes::from(vec![0; 1_000_000]);
    let stuck = a.actor::<Large>("large", "stuck").timeout(SECOND);
    let mut accepted = 0;
    while stuck.send(message.clone()).await.is_ok() {
        accepted += 1;
        assert!(accepted <= 26);
    }
    assert!(accepted >= 24);
    let patient = stuck.clone().timeout(3 * SECOND);
    let (waiting, behind) = tokio::join!(patient.send(message.clone()), stuck.call(bytes::Bytes::new()));
    assert!(waiting.is_err() && !behind.unwrap_err().may_have_run(), "a call has overtaken a message");
    a.actor::<Large>("large", "other").timeout(Duration::ZERO).send(message).await.unwrap().await.unwrap();
}
