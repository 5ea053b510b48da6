//! [`MusterAdapter`]: socketioxide's adapter trait for one namespace.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{StreamExt, stream};
use muster_router::{Group, Membership};
use socketioxide::adapter::Emitter;
use socketioxide_core::adapter::errors::{AdapterError, BroadcastError};
use socketioxide_core::adapter::{
    BroadcastOptions, CoreAdapter, CoreLocalAdapter, DefinedAdapter, RemoteSocketData, Room, RoomParam,
    Spawnable,
};
use socketioxide_core::packet::Packet;
use tokio::time::Instant;

use crate::call::Call;
use crate::clients::Clients;
use crate::cluster::{Shard, group_of};
use crate::opening::{LastSent, may_have_missed};
use crate::wire::{self, Answer, Frame, Operation, Payload, Query};
use crate::{Acks, Cluster, Error, unpoisoned};

/// The socketioxide adapter. See the [crate's documentation](crate).
pub struct MusterAdapter {
    cluster: Cluster,
    clients: Arc<Clients>,
    own_group: Group,
    shard_group: Group,
    /// Set if the namespace is static.
    last_sent: OnceLock<Arc<LastSent>>,
    /// The membership of `own_group`, once joined. `None` after the namespace has closed.
    membership: Mutex<Option<Option<Membership>>>,
}

/// The result of `SocketIo::ns`. Await it: the namespace exists once this node has joined its group.
#[must_use = "the namespace does not exist until this is awaited"]
pub struct Init {
    adapter: Arc<MusterAdapter>,
    publish: Box<dyn FnOnce() + Send>,
}

impl IntoFuture for Init {
    type Output = Result<(), Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let Self { adapter, publish } = self;
        Box::pin(async move {
            adapter.join().await?;
            adapter
                .last_sent
                .get_or_init(|| adapter.cluster.0.senders.add(adapter.clients.local.path().clone()));
            adapter.cluster.0.open(&adapter.clients, publish);
            Ok(())
        })
    }
}

impl Spawnable for Init {
    /// Opens a dynamic namespace, at once.
    ///
    /// While it waited for a join, socketioxide would create it again for each further client, and keep only the
    /// last. So it sends to its shard's group, which every server has joined already.
    fn spawn(self) {
        let Self { adapter, publish } = self;
        adapter.clients.dynamic.store(true, Ordering::Relaxed);
        let opened = Instant::now();
        adapter.cluster.0.open(&adapter.clients, publish);
        // For the operations of servers on which the namespace is static.
        tokio::spawn(async move {
            // If a draining node refuses the join, its clients are told when it stops.
            while matches!(adapter.join().await, Err(Error::Join(error)) if error.is_retryable()) {}
            if may_have_missed(&adapter.cluster.0, adapter.clients.local.path().clone(), opened).await {
                adapter.clients.announce_gap();
            }
        });
    }
}

impl MusterAdapter {
    async fn join(&self) -> Result<(), Error> {
        let membership = self.cluster.0.join(&self.clients).await?;
        if let Some(slot) = &mut *unpoisoned(self.membership.lock()) {
            *slot = Some(membership);
        }
        Ok(())
    }

    fn leave(&self) {
        self.cluster.0.close(&self.clients);
        let membership = unpoisoned(self.membership.lock()).take();
        drop(membership);
    }

    /// Returns the group for an operation that begins now.
    fn begin_operation(&self) -> Group {
        let Some(last_sent) = self.last_sent.get() else { return self.shard_group.clone() };
        last_sent.record();
        self.own_group.clone()
    }

    fn is_local(&self, options: &BroadcastOptions) -> bool {
        options.is_local(self.clients.local.server_id())
    }

    /// Sends an operation to the other servers, and waits only for capacity.
    async fn publish(&self, options: &BroadcastOptions, operation: Operation) -> Result<(), Error> {
        self.clients.share_thread().await;
        if self.is_local(options) {
            return Ok(());
        }
        let (namespace, selector) = (self.clients.local.path().clone(), options.clone().into());
        let frame = wire::encode(&Frame { namespace, selector, operation })?;
        // Its own publisher, so that callers share no lock. Broadcasts keep the order in which they start.
        Ok(self.cluster.0.muster.publisher().publish(self.begin_operation(), frame).await?)
    }

    /// Starts a call on the other servers, unless it is local. Their clients have `wait` to answer.
    async fn call(
        &self,
        options: &BroadcastOptions,
        query: Query,
        wait: Duration,
    ) -> Result<Option<Call>, Error> {
        self.clients.share_thread().await;
        if self.is_local(options) {
            return Ok(None);
        }
        let (shared, namespace) = (&self.cluster.0, self.clients.local.path().clone());
        let timeout = wait.saturating_add(shared.options.request_timeout);
        shared
            .calls
            .start(self.begin_operation(), namespace, options.clone().into(), query, timeout)
            .await
            .map(Some)
    }

    async fn ask_others(&self, options: &BroadcastOptions, query: Query) -> Result<Vec<Answer>, Error> {
        match self.call(options, query, Duration::ZERO).await? {
            Some(call) => call.answers().await,
            None => Ok(Vec::new()),
        }
    }
}

impl Drop for MusterAdapter {
    fn drop(&mut self) {
        self.leave();
    }
}

impl DefinedAdapter for MusterAdapter {}

impl CoreAdapter<Emitter> for MusterAdapter {
    type Error = Error;
    type State = Cluster;
    type AckStream = Acks;
    type InitRes = Init;

    fn new(cluster: &Cluster, local: CoreLocalAdapter<Emitter>) -> Self {
        let shared = &cluster.0;
        Self {
            cluster: cluster.clone(),
            own_group: group_of(local.path()),
            shard_group: Shard::of(local.path()).group(),
            last_sent: OnceLock::new(),
            clients: Arc::new(Clients::new(local, shared)),
            membership: Mutex::new(Some(None)),
        }
    }

    fn init(self: Arc<Self>, on_success: impl FnOnce() + Send + 'static) -> Init {
        Init { adapter: self, publish: Box::new(on_success) }
    }

    /// Does not wait, because `SocketIo::delete_ns` polls it only once.
    async fn close(&self) -> Result<(), Error> {
        self.leave();
        Ok(())
    }

    async fn server_count(&self) -> Result<u16, Error> {
        self.cluster.server_count(self.clients.local.path()).await
    }

    async fn broadcast(&self, packet: Packet, options: BroadcastOptions) -> Result<(), BroadcastError> {
        let payload = Payload::of_event(packet).map_err(AdapterError::from)?;
        self.publish(&options, Operation::Emit(payload.clone())).await.map_err(AdapterError::from)?;
        self.clients.emit(payload, options).map_err(BroadcastError::Socket)
    }

    async fn broadcast_with_ack(
        &self,
        packet: Packet,
        options: BroadcastOptions,
        timeout: Option<Duration>,
    ) -> Result<Acks, Error> {
        let (payload, timeout) =
            (Payload::of_event(packet)?, timeout.unwrap_or(self.clients.local.ack_timeout()));
        let binary = payload.is_binary();
        let query = Query::Acks { payload, timeout: timeout.into() };
        let remote = self.call(&options, query.clone(), timeout).await?.map(Call::acks);
        Ok(Acks::new(
            stream::select(self.clients.answer(query, options), stream::iter(remote).flatten()),
            binary,
        ))
    }

    async fn add_sockets(&self, options: BroadcastOptions, rooms: impl RoomParam) -> Result<(), Error> {
        let rooms: Vec<Room> = rooms.into_room_iter().collect();
        self.publish(&options, Operation::Join(rooms.clone())).await?;
        self.clients.join(options, rooms);
        Ok(())
    }

    async fn del_sockets(&self, options: BroadcastOptions, rooms: impl RoomParam) -> Result<(), Error> {
        let rooms: Vec<Room> = rooms.into_room_iter().collect();
        self.publish(&options, Operation::Leave(rooms.clone())).await?;
        self.clients.local.del_sockets(options, rooms);
        Ok(())
    }

    async fn disconnect_socket(&self, options: BroadcastOptions) -> Result<(), BroadcastError> {
        self.publish(&options, Operation::Disconnect).await.map_err(AdapterError::from)?;
        self.clients.disconnect(options).map_err(BroadcastError::Socket)
    }

    async fn rooms(&self, options: BroadcastOptions) -> Result<Vec<Room>, Error> {
        let mut rooms = self.clients.local.rooms(options.clone());
        for answer in self.ask_others(&options, Query::Rooms).await? {
            if let Answer::Room(room) = answer {
                rooms.insert(room);
            }
        }
        Ok(rooms.into_iter().collect())
    }

    async fn fetch_sockets(&self, options: BroadcastOptions) -> Result<Vec<RemoteSocketData>, Error> {
        let mut sockets = self.clients.local.fetch_sockets(options.clone());
        for answer in self.ask_others(&options, Query::Sockets).await? {
            if let Answer::Socket(id, server_id) = answer {
                sockets.push(RemoteSocketData { id, server_id, ns: self.clients.local.path().clone() });
            }
        }
        Ok(sockets)
    }

    fn get_local(&self) -> &CoreLocalAdapter<Emitter> {
        &self.clients.local
    }
}
