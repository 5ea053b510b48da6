//! The clients of the measured systems. Every address is on 127.0.0.1 and belongs to a process of this run.

use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::try_join_all;
use muster_router::cache::{CacheConfig, KeyValue, WriteMode};
use muster_router::history::{History, HistoryEvent, Start};
use muster_router::transport::nats::NatsTransport;
use muster_router::transport::tcp::{Secret, TcpTransport};
use muster_router::{
    BroadcastOptions, Delivery, Group, MemberId, Muster, NodeId, Publisher, Ring, RingConfig, Status,
};
use redis::IntoConnectionInfo;
use redis::aio::MultiplexedConnection;

use crate::Res;
use crate::node::{on_message, wait_for_join_command};
use crate::plan::{Call, Case, KEYS, NODES, System, Workload};
use crate::readers::{Rooms, start_channels, start_inboxes};

const TIMEOUT: Duration = Duration::from_secs(20);

/// One caller's handle. A node lives for one measurement, so shared data is leaked.
#[derive(Clone)]
pub enum Client {
    Muster(MusterCaller),
    Nats(async_nats::Client, &'static [async_nats::Subject]),
    Redis(MultiplexedConnection, &'static [String]),
    RedisSharded(Vec<MultiplexedConnection>, &'static [String]),
    #[cfg(feature = "zenoh")]
    Zenoh(&'static [zenoh::pubsub::Publisher<'static>]),
    /// For the sparse row, where a publisher for each group would be declared to every peer.
    #[cfg(feature = "zenoh")]
    ZenohSession(zenoh::Session, &'static [String]),
    History(History, &'static [Group]),
    Cache(KeyValue<String, Bytes>, &'static [String]),
}

/// One caller on a node. A clone is another caller, with its own member and publisher.
pub struct MusterCaller {
    muster: Muster,
    groups: &'static [Group],
    member: MemberId,
    publisher: Option<Box<Publisher>>,
}

impl Clone for MusterCaller {
    fn clone(&self) -> Self {
        Self::new(self.muster.clone(), self.groups)
    }
}

impl MusterCaller {
    fn new(muster: Muster, groups: &'static [Group]) -> Self {
        Self { member: muster.new_member(), muster, groups, publisher: None }
    }

    async fn publish(&mut self, call: Call, group: usize, payload: Vec<u8>) -> Res<()> {
        let (group, options) = (self.groups[group].clone(), BroadcastOptions::default());
        let options = match call {
            Call::Publisher | Call::PublisherMailbox | Call::AtMostOnce => {
                let options =
                    if call == Call::AtMostOnce { options.delivery(Delivery::AtMostOnce) } else { options };
                let publisher = self.publisher.get_or_insert_with(|| Box::new(self.muster.publisher()));
                return Ok(publisher.publish_with(group, payload, options).await?);
            }
            Call::Except => options.except(self.member.clone()),
            Call::Header => options.header("trace", Bytes::copy_from_slice(&payload[..8])),
            _ => options,
        };
        self.muster.broadcast_with(group, payload, options).await?;
        Ok(())
    }
}

/// Returns the group names or cache keys. A single group is chosen so that the publisher is not its router, as
/// is the case for two groups in three.
fn names(case: Case) -> Res<&'static [String]> {
    let all = (0..).map(|n| format!("room{n}"));
    let names: Vec<_> = match case.row.groups {
        0 => all.take(KEYS).collect(),
        1 => {
            let nodes =
                (0..NODES).map(|n| NodeId::new(format!("n{n}").as_str())).collect::<Result<Vec<_>, _>>()?;
            let ring = Ring::of(nodes.clone(), RingConfig::default());
            all.filter(|name| ring.router_for(name) == Some(&nodes[1])).take(1).collect()
        }
        // A hierarchy, because Zenoh compares a new key with all its siblings.
        groups if case.row.workload == Workload::Sparse => {
            (0..=groups).map(|n| format!("room/{}/{}/{}", n / 2500, n / 50 % 50, n % 50)).collect()
        }
        groups => all.take(groups).collect(),
    };
    Ok(names.leak())
}

/// Returns the groups that node `me` joins, apart from the rooms of the chat row's readers.
fn joined_groups(case: Case, me: usize, names: &'static [String]) -> impl Iterator<Item = &'static String> {
    names.iter().enumerate().filter(move |(group, _)| case.row.holds(me, *group)).map(|(_, name)| name)
}

/// For a broker's client, starts the chat row's readers, if any. Returns their rooms, and all subscriptions.
fn subscriptions(
    case: Case,
    me: usize,
    names: &'static [String],
) -> (Option<&'static Rooms>, Vec<&'static str>) {
    let rooms = (case.row.workload == Workload::Chat).then(|| start_channels(me, names));
    let held = rooms.into_iter().flat_map(|rooms| rooms.keys().copied());
    (rooms, held.chain(joined_groups(case, me, names).map(String::as_str)).collect())
}

/// Returns the index of the Redis server that has a channel.
fn shard(name: &str, servers: usize) -> usize {
    if servers == 1 { 0 } else { (xxhash_rust::xxh3::xxh3_64(name.as_bytes()) % servers as u64) as usize }
}

/// Connects, subscribes and returns a client for each caller. Prints `up` as soon as the next node may dial
/// this one. `ports` are those of the servers, or in a mesh those of the nodes up to this one.
pub async fn connect(case: Case, me: usize, ports: &[u16]) -> Res<Vec<Client>> {
    let names = names(case)?;
    let addresses: Vec<_> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
    let client = match case.system {
        System::Nats => nats(case, me, &addresses[0], names).await?,
        System::Redis | System::RedisSharded => return redis(case, me, &addresses, names).await,
        #[cfg(feature = "zenoh")]
        System::Zenoh => zenoh(case, me, &addresses, names).await?,
        _ => muster(case, me, &addresses, names).await?,
    };
    Ok(vec![client; case.row.callers])
}

async fn muster(case: Case, me: usize, addresses: &[String], names: &'static [String]) -> Res<Client> {
    let id = format!("n{me}");
    let scope = Muster::builder(format!("peers{}", std::env::var("PEERS_SERIAL")?));
    let muster = if case.system == System::MusterNats {
        println!("up");
        let nats = NatsTransport::builder(id.as_str()).servers(format!("nats://{}", addresses[0])).build()?;
        scope.transport(nats).start().await?
    } else {
        let mut tcp = TcpTransport::builder(id.as_str()).listen(&addresses[me]).seeds(addresses);
        if case.system == System::MusterSecret {
            tcp = tcp.secret(Secret::new("only for this measurement on loopback")?);
        }
        let muster = scope.transport(tcp.build()?).start().await?;
        println!("up");
        muster
    };
    muster
        .until(TIMEOUT, |state| state.status == Status::Ready && state.view.len() == case.row.nodes())
        .await?;
    wait_for_join_command(case.row)?;
    if case.is_cache() {
        let mode = if case.call == Call::AsyncWrite { WriteMode::Async } else { WriteMode::Sync };
        let cache = muster.cache(CacheConfig::new("peers").replicas(2).write_mode(mode)).await?;
        cache.until(TIMEOUT, |ready| ready.is_ready() && ready.nodes as usize == NODES).await?;
        std::mem::forget(muster);
        return Ok(Client::Cache(cache.keyvalue("kv")?, names));
    }
    if case.call == Call::Ordered {
        let history = muster.history("peers").await?;
        history.until_ready(TIMEOUT).await?;
        for name in names {
            let mut messages = history.subscribe(name, Start::Now).await?;
            tokio::spawn(async move {
                while let Some(event) = messages.recv().await {
                    if let HistoryEvent::Message(message) = event {
                        on_message(message.payload());
                    }
                }
            });
        }
        std::mem::forget(muster);
        return Ok(Client::History(history, Vec::leak(names.iter().map(Group::from).collect())));
    }
    if case.row.workload == Workload::Chat {
        start_inboxes(&muster, me, names).await?;
    }
    if case.call == Call::PublisherMailbox {
        for name in names {
            let mut inbox = muster.subscribe(name).await?;
            tokio::spawn(async move {
                while let Some(message) = inbox.recv().await {
                    on_message(message.payload());
                }
            });
        }
    } else {
        for names in joined_groups(case, me, names).collect::<Vec<_>>().chunks(1000) {
            let joins =
                names.iter().map(|name| muster.join_fn(*name, |message| on_message(message.payload())));
            std::mem::forget(try_join_all(joins).await?);
        }
    }
    Ok(Client::Muster(MusterCaller::new(muster, Vec::leak(names.iter().map(Group::from).collect()))))
}

/// Uses one connection per direction, as with Redis, no explicit flushes, and the client's default queue
/// lengths.
async fn nats(case: Case, me: usize, address: &str, names: &'static [String]) -> Res<Client> {
    println!("up");
    let reader = async_nats::connect(address).await?;
    wait_for_join_command(case.row)?;
    let (rooms, subjects) = subscriptions(case, me, names);
    for name in subjects {
        let (mut inbox, room) = (reader.subscribe(name).await?, rooms.and_then(|rooms| rooms.get(name)));
        tokio::spawn(async move {
            while let Some(message) = inbox.next().await {
                match room {
                    Some(room) => room.deliver(message.payload),
                    None => on_message(&message.payload),
                }
            }
        });
    }
    std::mem::forget(reader);
    let subjects = names.iter().map(|name| async_nats::Subject::from_static(name)).collect();
    Ok(Client::Nats(async_nats::connect(address).await?, Vec::leak(subjects)))
}

async fn redis(case: Case, me: usize, addresses: &[String], names: &'static [String]) -> Res<Vec<Client>> {
    println!("up");
    // Node 1 verifies the puts of node 0 by reading from the replica.
    let first = usize::from(case.is_cache() && me == 1);
    let addresses = if case.system == System::RedisSharded { addresses } else { &addresses[first..=first] };
    let (mut servers, mut readers) = (Vec::new(), Vec::new());
    for address in addresses {
        let tcp = redis::io::tcp::TcpSettings::default().set_nodelay(true);
        let server =
            redis::Client::open(format!("redis://{address}").into_connection_info()?.set_tcp_settings(tcp))?;
        if !case.is_cache() {
            readers.push(server.get_async_pubsub().await?);
        }
        servers.push(server);
    }
    wait_for_join_command(case.row)?;
    let ((rooms, all), mut channels) = (subscriptions(case, me, names), vec![Vec::new(); servers.len()]);
    all.into_iter().for_each(|name| channels[shard(name, servers.len())].push(name));
    let joins = readers.into_iter().zip(channels).map(|(mut reader, channels)| async move {
        for names in channels.chunks(1000) {
            reader.subscribe(names).await?;
        }
        tokio::spawn(async move {
            let mut inbox = reader.on_message();
            while let Some(message) = inbox.next().await {
                match rooms.and_then(|rooms| rooms.get(message.get_channel_name())) {
                    Some(room) => room.deliver(Bytes::copy_from_slice(message.get_payload_bytes())),
                    None => on_message(message.get_payload_bytes()),
                }
            }
        });
        Res::Ok(())
    });
    try_join_all(joins).await?;
    let config = redis::AsyncConnectionConfig::new()
        .set_connection_timeout(Some(TIMEOUT))
        .set_response_timeout(None)
        .set_pipeline_buffer_size(1024);
    let open = |index: usize| servers[index].get_multiplexed_async_connection_with_config(&config);
    if case.system == System::RedisSharded {
        let connections = try_join_all((0..servers.len()).map(open)).await?;
        return Ok(vec![Client::RedisSharded(connections, names); case.row.callers]);
    }
    let mut clients: Vec<Client> = Vec::new();
    while clients.len() < case.row.callers {
        clients.push(match clients.first() {
            Some(first) if case.call != Call::WaitReplica || me != 0 => first.clone(),
            _ => Client::Redis(open(0).await?, names),
        });
    }
    Ok(clients)
}

/// Uses callbacks, and declared publishers that block instead of dropping. The latency row disables batching
/// (`express`).
#[cfg(feature = "zenoh")]
async fn zenoh(case: Case, me: usize, addresses: &[String], names: &'static [String]) -> Res<Client> {
    let endpoints: Vec<_> = addresses.iter().map(|address| format!("tcp/{address}")).collect();
    let mut config = zenoh::Config::default();
    config.insert_json5("mode", "\"peer\"")?;
    config.insert_json5("scouting/multicast/enabled", "false")?;
    config.insert_json5("scouting/gossip/enabled", "false")?;
    config.insert_json5("scouting/delay", "0")?;
    config.insert_json5("listen/endpoints", &format!("{:?}", &endpoints[me..=me]))?;
    config.insert_json5("connect/endpoints", &format!("{:?}", &endpoints[..me]))?;
    let session = zenoh::open(config).await?;
    println!("up");
    while session.info().peers_zid().await.count() < case.row.nodes() - 1 {
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    wait_for_join_command(case.row)?;
    for name in joined_groups(case, me, names) {
        let subscriber = session.declare_subscriber(name.as_str());
        subscriber.callback(|sample| on_message(&sample.payload().to_bytes())).background().await?;
    }
    if case.row.workload == Workload::Sparse {
        return Ok(Client::ZenohSession(session, names));
    }
    let mut publishers = Vec::new();
    for name in names {
        let publisher = session
            .declare_publisher(name.as_str())
            .congestion_control(zenoh::qos::CongestionControl::Block)
            .express(case.row.workload == Workload::Latency);
        publishers.push(publisher.await?);
    }
    std::mem::forget(session);
    Ok(Client::Zenoh(publishers.leak()))
}

impl Client {
    pub async fn publish(&mut self, call: Call, group: usize, payload: Vec<u8>) -> Res<()> {
        match self {
            Self::Muster(caller) => caller.publish(call, group, payload).await?,
            Self::History(history, groups) => drop(history.publish(groups[group].clone(), payload).await?),
            Self::Redis(connection, names) if call == Call::Ordered => {
                // The stream keeps as many messages as a history does by default. Its key differs from the cache's.
                let (name, mut pipe) = (&names[group], redis::pipe());
                pipe.cmd("XADD")
                    .arg(format!("log:{name}"))
                    .arg(&["MAXLEN", "~", "10000", "*", "m"])
                    .arg(&payload);
                pipe.cmd("PUBLISH").arg(name).arg(payload).exec_async(connection).await?;
            }
            Self::Nats(client, subjects) => client.publish(subjects[group].clone(), payload.into()).await?,
            Self::Redis(connection, names) => {
                redis::cmd("PUBLISH").arg(&names[group]).arg(payload).exec_async(connection).await?
            }
            Self::RedisSharded(connections, names) => {
                let (name, servers) = (&names[group], connections.len());
                redis::cmd("PUBLISH")
                    .arg(name)
                    .arg(payload)
                    .exec_async(&mut connections[shard(name, servers)])
                    .await?
            }
            #[cfg(feature = "zenoh")]
            Self::Zenoh(publishers) => publishers[group].put(payload).await?,
            #[cfg(feature = "zenoh")]
            Self::ZenohSession(session, names) => {
                let put = session.put(names[group].as_str(), payload);
                put.congestion_control(zenoh::qos::CongestionControl::Block).await?
            }
            Self::Cache(..) => unreachable!(),
        }
        Ok(())
    }

    /// Waits for the acknowledgements of a publisher.
    pub async fn flush(&mut self) -> Res<()> {
        if let Self::Muster(MusterCaller { publisher: Some(publisher), .. }) = self {
            publisher.flush().await?;
        }
        Ok(())
    }

    /// Sends one pipeline to each server that has a part of the batch, and waits for them together.
    pub async fn pipeline(&mut self, batch: Vec<(usize, Vec<u8>)>) -> Res<()> {
        let (connections, names) = match self {
            Self::Redis(connection, names) => (std::slice::from_mut(connection), *names),
            Self::RedisSharded(connections, names) => (&mut connections[..], *names),
            _ => unreachable!(),
        };
        let servers = connections.len();
        let mut pipes: Vec<_> =
            (0..servers).map(|_| redis::Pipeline::with_capacity(batch.len() / servers)).collect();
        for (group, payload) in batch {
            pipes[shard(&names[group], servers)].cmd("PUBLISH").arg(&names[group]).arg(payload);
        }
        let used = pipes.iter().zip(connections).filter(|(pipe, _)| !pipe.is_empty());
        let calls: Vec<_> = used.map(|(pipe, connection)| pipe.exec_async(connection)).collect();
        try_join_all(calls).await?;
        Ok(())
    }

    pub async fn put(&mut self, call: Call, key: usize, value: Vec<u8>) -> Res<()> {
        match self {
            Self::Cache(cache, keys) => cache.put(&keys[key], &value.into()).await?,
            Self::Redis(connection, keys) if call == Call::WaitReplica => {
                redis::pipe()
                    .cmd("SET")
                    .arg(&keys[key])
                    .arg(value)
                    .cmd("WAIT")
                    .arg(1)
                    .arg(0)
                    .exec_async(connection)
                    .await?
            }
            Self::Redis(connection, keys) => {
                redis::cmd("SET").arg(&keys[key]).arg(value).exec_async(connection).await?
            }
            _ => unreachable!(),
        }
        Ok(())
    }

    pub async fn get(&mut self, key: usize) -> Res<Option<Bytes>> {
        match self {
            Self::Cache(cache, keys) => Ok(cache.get(&keys[key]).await?),
            Self::Redis(connection, keys) => Ok(redis::cmd("GET")
                .arg(&keys[key])
                .query_async::<Option<Vec<u8>>>(connection)
                .await?
                .map(Bytes::from)),
            _ => unreachable!(),
        }
    }

    /// Returns the library's own counters, for comparison with those of the harness.
    pub fn counters(&self) -> Option<String> {
        let Self::Muster(MusterCaller { muster, .. }) = self else { return None };
        let summary = muster.summary();
        Some(format!(
            "{:?}, view of {}, {} suspect, {:?}",
            summary.status,
            summary.view.len(),
            summary.suspect.len(),
            summary.counters
        ))
    }
}
