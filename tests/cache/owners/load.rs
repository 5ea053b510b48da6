//! More calls than a partition can run.

use futures_util::future::join_all;
use muster_router::requests::RequestError::Busy;

use super::*;

/// Each call takes this time.
struct Steady(Duration);

impl Service for Steady {
    type Partition = ();

    async fn acquire(&self, _: Acquired) {}

    async fn handle(&self, (): &mut (), call: Call) -> Bytes {
        assert!(Instant::now() < call.deadline.unwrap(), "an expired call runs");
        sleep(self.0).await;
        Bytes::new()
    }

    async fn release(&self, (): ()) -> Bytes {
        Bytes::new()
    }
}

/// Returns a caller, and the server with its guard.
async fn pair(call_time: Duration) -> (Muster, Muster, Serving) {
    let network = Network::new();
    network.rule("*", "*", Fault::Delay(SECOND / 1000..SECOND / 200));
    let [caller, server] = cluster(&network, ["caller", "server"]).await;
    let serving = server.serve_partitions(config(), Steady(call_time)).unwrap();
    sleep(SECOND).await;
    (caller, server, serving)
}

// Catches: a queue in which every call waits until it is too late, and runs all the same.
#[tokio::test(start_paused = true)]
async fn an_overloaded_partition_answers_as_many_calls_as_it_can_run() {
    let (caller, server, _serving) = pair(SECOND / 20).await;
    let call_at = async |turn: u32| {
        sleep(turn * SECOND / 25).await;
        caller.call_owner("logs", 1, "", SECOND).await
    };
    let results = join_all((0..400).map(call_at)).await;
    let answered = results[200..].iter().filter(|result| result.is_ok()).count();
    assert!((158..=163).contains(&answered), "{answered} calls in 8 s");
    let errors: Vec<CallError> = results.into_iter().filter_map(Result::err).collect();
    assert!(errors.iter().all(|error| matches!(error, CallError::Request(Busy { .. }))), "{errors:?}");
    assert_eq!(metric(&server, "muster_service_expired_total"), errors.len() as u64);
    assert_eq!(metric(&caller, "muster_service_calls_total"), 400);
}

// Catches: callers that poll a full queue with their payloads.
#[tokio::test(start_paused = true)]
async fn each_payload_moves_once_however_many_calls_wait() {
    let (caller, _server, _serving) = pair(SECOND / 100).await;
    let payload = Bytes::from(vec![0; 128 << 10]);
    let before = metric(&caller, "muster_link_bytes_total");
    let calls = (0..400).map(|_| caller.call_owner("logs", 1, payload.clone(), LIMIT));
    assert!(join_all(calls).await.iter().all(Result::is_ok));
    let moved = metric(&caller, "muster_link_bytes_total") - before;
    assert!(moved < 51 << 20, "{moved} bytes for 50 MiB");
}

// Catches: callers beyond the owner's budget, which poll it for as long as they wait.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn waiting_callers_send_nothing() {
    let (caller, _server, _serving) = pair(SECOND / 1000).await;
    let bytes_per_call = async |count: u64| {
        let before = metric(&caller, "muster_link_bytes_total");
        let calls = (0..count).map(|_| caller.call_owner("logs", 1, "", LIMIT));
        assert!(join_all(calls).await.iter().all(Result::is_ok));
        (metric(&caller, "muster_link_bytes_total") - before) / count
    };
    bytes_per_call(1).await;
    let few = bytes_per_call(450).await;
    let many = bytes_per_call(4500).await;
    assert!(many <= few + few / 10, "{many} B for each of many calls, and {few} B for each of few");
}

// Catches: a call that is polled once, and then holds up the later calls to its partition.
#[tokio::test(start_paused = true)]
async fn a_caller_that_stops_polling_delays_no_other() {
    let mut world = World::new(config(), &[]).await;
    world.join("a", Duration::ZERO).await;
    let a = world.node("a");
    let mut unpolled = std::pin::pin!(call(&a, 0, "x"));
    assert!(futures_util::poll!(&mut unpolled).is_pending());
    assert_eq!(call(&a, 0, "x").await, Ok(2));
}

/// The text of the log.
#[derive(Clone, Default)]
pub(crate) struct Logged(pub(crate) Arc<Mutex<Vec<u8>>>);

impl std::io::Write for Logged {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().write(bytes)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

// Catches: a hung handler that nothing shows, and whose callers use up the budget of other partitions.
#[tokio::test(start_paused = true)]
async fn a_hung_handler_is_reported_holds_no_expired_call_and_delays_no_other_partition() {
    let log = Logged::default();
    let writer = log.clone();
    let _logging = tracing::subscriber::set_default(
        tracing_subscriber::fmt().with_writer(move || writer.clone()).finish(),
    );
    let world = World::new(config(), &["a"]).await;
    let a = world.node("a");
    let mut payload = vec![0; (1 << 20) - 14];
    payload.extend(b"hang in handle");
    let payload = Bytes::from(payload);
    let hung = join_all((0..40).map(|_| a.call_owner("logs", key_in(0), payload.clone(), 7 * SECOND)));
    let meanwhile = async {
        sleep(SECOND).await;
        assert_eq!(metric(&a, "muster_service_stuck_handlers"), 0);
        sleep(11 * SECOND / 2).await;
        assert_eq!(metric(&a, "muster_service_stuck_handlers"), 1);
        assert_eq!(metric(&a, "muster_service_queue_depth"), 8);
        let began = Instant::now();
        assert_eq!((call(&a, 1, "x").await, began.elapsed()), (Ok(1), Duration::ZERO));
    };
    assert!(tokio::join!(hung, meanwhile).0.iter().all(Result::is_err));
    sleep(SECOND / 10).await;
    assert_eq!(metric(&a, "muster_service_queue_depth"), 0);
    assert_eq!(metric(&a, "muster_service_partitions"), 8);
    let text = String::from_utf8(log.0.lock().clone()).unwrap();
    let warnings: Vec<&str> = text.lines().filter(|line| line.contains("has taken no call")).collect();
    assert!(matches!(warnings[..], [only] if only.ends_with(&format!("key={}", key_in(0)))), "{text}");
}
