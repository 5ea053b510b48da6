//! The application: rooms that tick ten times a second, and a lobby that lists the open ones.

use std::collections::BTreeSet;
use std::time::Duration;

use muster_router::Muster;
use muster_router::actors::{Actor, ActorRef, Context, Event, Start, StopReason};
use muster_router::owners::{ServiceConfig, ServiceError, Serving};
use serde::{Deserialize, Serialize};
use tokio::time::{MissedTickBehavior, interval};

use super::store::Store;

const TICK: Duration = Duration::from_millis(100);
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct Room;

impl Actor for Room {
    type Message = Command;
    type Reply = World;
    type Error = String;
    type State = World;
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Command {
    /// A player's input, which the next tick broadcasts.
    Input(u32),
    Look,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct World {
    pub(crate) inputs: Vec<u32>,
    /// The number of inputs that the players have been sent.
    shown: usize,
    /// The number of the last save that this world includes.
    pub(crate) revision: u64,
}

pub(crate) struct Lobby;

impl Actor for Lobby {
    type Message = Notice;
    /// The number of open rooms.
    type Reply = usize;
    type Error = String;
    type State = BTreeSet<String>;
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Notice {
    Opened(String),
    Closed(String),
}

pub(crate) fn room(muster: &Muster, name: &str) -> ActorRef<Room> {
    muster.actor("rooms", name)
}

pub(crate) fn lobby(muster: &Muster) -> ActorRef<Lobby> {
    muster.actor("lobby", "main")
}

/// Runs this node's share of the rooms, and the lobby if it is placed here, until the node drains or the guards are
/// dropped.
pub(crate) fn serve(muster: &Muster, store: Store) -> Result<[Serving; 2], ServiceError> {
    let node = muster.clone();
    let run = move |context, start| run_room(node.clone(), store.clone(), context, start);
    let rooms = muster.serve_actors(ServiceConfig::new("rooms").idle_timeout(IDLE_TIMEOUT), run)?;
    Ok([rooms, muster.serve_actors(ServiceConfig::new("lobby").partitions(1), run_lobby)?])
}

async fn run_room(
    muster: Muster,
    store: Store,
    mut context: Context<Room>,
    start: Start<World>,
) -> Result<World, String> {
    let name = context.key().as_str().ok_or("a room's name must be text")?.to_owned();
    // From here on, the store refuses the saves of a predecessor that is cut off or paused.
    let token = context.token();
    let saved = store.load(&name, token).await?;
    let saved_inputs = saved.inputs.len();
    let mut world = match start {
        Start::Moved(world) => world,
        // Another actor may have run the room meanwhile. If that has saved, the store wins.
        Start::Partial(world) if world.revision == saved.revision => world,
        Start::Fresh | Start::Lost | Start::Partial(_) => saved,
    };
    lobby(&muster).send(Notice::Opened(name.clone())).await.map_err(|error| error.to_string())?;

    let mut ticks = interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let reason = loop {
        tokio::select! {
            event = context.next() => match event {
                Event::Message(Command::Input(input), _) => world.inputs.push(input),
                Event::Message(Command::Look, reply) => reply.send(Ok(world.clone())),
                Event::Stop(reason) => break reason,
            },
            _ = ticks.tick() => show(&muster, &name, &mut world),
        }
    };

    show(&muster, &name, &mut world);
    let close = async {
        // Saving an unchanged world could overwrite another actor's newer save.
        if world.inputs.len() != saved_inputs
            && let Err(error) = store.save(&name, token, &mut world).await
        {
            eprintln!("room {name:?} was not saved: {error}");
        }
        // The lobby is out of reach without a majority, and the room is about to reopen elsewhere.
        if reason != StopReason::MajorityLost
            && let Err(error) = lobby(&muster).call(Notice::Closed(name.clone())).await
        {
            eprintln!("the lobby may still list room {name:?}: {error}");
        }
    };
    // An error or a late return would drop the world, which a successor can still save.
    tokio::select! {
        () = close => {}
        () = context.out_of_time() => eprintln!("room {name:?} has not closed in time"),
    }
    Ok(world)
}

/// Broadcasts the new inputs to the room's players. If the node's queue is full, the next tick tries again.
fn show(muster: &Muster, name: &str, world: &mut World) {
    let news = &world.inputs[world.shown..];
    let frame = serde_json::to_vec(news).unwrap_or_default();
    if !news.is_empty() && muster.try_broadcast(name, frame).is_ok() {
        world.shown = world.inputs.len();
    }
}

async fn run_lobby(
    mut context: Context<Lobby>,
    start: Start<BTreeSet<String>>,
) -> Result<BTreeSet<String>, String> {
    let mut open = start.into_state().unwrap_or_default();
    loop {
        match context.next().await {
            Event::Message(notice, reply) => {
                match notice {
                    Notice::Opened(name) => open.insert(name),
                    Notice::Closed(name) => open.remove(&name),
                };
                reply.send(Ok(open.len()));
            }
            Event::Stop(StopReason::Idle) if !open.is_empty() => {}
            Event::Stop(_) => return Ok(open),
        }
    }
}
