//! The bound on the memory of an actor.

use std::time::Duration;

use allocation_counter::measure;
use muster_router::Muster;
use muster_router::actors::{Actor, Context, Event, Start};
use muster_router::owners::ServiceConfig;
use muster_router::transport::memory::Network;
use tokio::time::sleep;

const KEYS: i64 = 1000;
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

struct Echo;

impl Actor for Echo {
    type Message = ();
    type Reply = ();
    type Error = ();
    type State = ();
}

async fn echo(mut context: Context<Echo>, _: Start<()>) -> Result<(), ()> {
    while let Event::Message((), reply) = context.next().await {
        reply.send(Ok(()));
    }
    Ok(())
}

fn size_of_future<F>(_: impl Fn(Context<Echo>, Start<()>) -> F) -> i64 {
    size_of::<F>() as i64
}

// Catches: rare steps that enlarge every task, and tasks or entries that outlive their actors.
#[test]
fn an_idle_actor_takes_at_most_2_kib_beside_its_future_and_a_stopped_one_nothing() {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    let (muster, _serving) = runtime.block_on(async {
        let muster = Muster::builder("s").transport(Network::new().node("a")).start().await.unwrap();
        let serving =
            muster.serve_actors(ServiceConfig::new("echo").idle_timeout(IDLE_TIMEOUT), echo).unwrap();
        (muster, serving)
    });
    let call_all = |first: i64| {
        runtime.block_on(async {
            for key in first..first + KEYS {
                muster.actor::<Echo>("echo", key).call(()).await.unwrap();
            }
            sleep(IDLE_TIMEOUT / 5).await;
        });
    };
    let stop_all = || runtime.block_on(async { sleep(IDLE_TIMEOUT).await });
    // The runtime's queues and each partition's map keep their first allocations.
    call_all(0);
    stop_all();
    let idle = measure(|| call_all(KEYS)).bytes_current;
    let stopped = idle + measure(stop_all).bytes_current;
    let each = idle / KEYS - size_of_future(echo);
    println!(
        "{each} B per idle actor beside a future of {} B; {stopped} B left of {KEYS}",
        size_of_future(echo)
    );
    assert!(each <= 2048, "{each} B");
    assert!(stopped < KEYS, "{stopped} B");
}
