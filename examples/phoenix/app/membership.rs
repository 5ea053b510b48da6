//! A client's membership of one topic, and the meaning of its pushes. An application's own events go in
//! [`Membership::handle_push`].

use tokio::time::Instant;

use super::Feed;
use super::authorization::Action;
use super::channel::{Channel, Client};
use super::node::conceal;
use super::presence::Entry;
use super::wire::{Address, Failure, Fields, JoinParams, PresencePush, Push, is_supabase, name_len};

/// The work of one task.
pub(super) enum Job {
    Push {
        push: Push,
        /// True if the push arrived while the client had to rejoin, or was rejoining.
        during_rejoin: bool,
    },
    /// The channel's grant has expired.
    Renew,
}

/// The result of a job. Each address is that of the push to answer.
pub(super) enum Outcome {
    Joined(Address, Box<Joined>),
    Reply(Address, Result<(), Failure>),
    Silent,
    /// The client has left, and gets `phx_close`.
    Left(Address),
    /// The policy has ended the channel.
    Revoked(Option<Address>, Failure),
}

/// The sources of a new channel's frames.
pub(super) struct Joined {
    pub(super) group: String,
    pub(super) stored: Option<Feed>,
    pub(super) presence: Option<Feed>,
}

#[derive(Default)]
pub(super) struct Membership {
    channel: Option<Channel>,
    /// The client's presence entry. It exists while `channel` does. If the channel ends during a rejoin, the entry is
    /// suspended, so that the next join can continue it.
    entry: Option<Entry>,
}

impl Membership {
    pub(super) fn channel(&self) -> Option<&Channel> {
        self.channel.as_ref()
    }

    /// True if there is neither a channel nor a suspended presence entry.
    pub(super) fn is_empty(&self) -> bool {
        self.channel.is_none() && self.entry.is_none()
    }

    pub(super) async fn run(&mut self, client: &Client, job: Job) -> Outcome {
        match job {
            Job::Push { push, during_rejoin } => self.handle_push(client, push, during_rejoin).await,
            Job::Renew => self.renew(client).await,
        }
    }

    async fn handle_push(&mut self, client: &Client, push: Push, during_rejoin: bool) -> Outcome {
        let address = push.address.clone();
        let channel = self.channel.as_mut().filter(|channel| channel.owns(&push));
        match (push.event.as_str(), channel) {
            ("phx_join", _) => match self.join(client, &push).await {
                Ok(joined) => Outcome::Joined(address, Box::new(joined)),
                Err(error) => {
                    self.suspend(client);
                    Outcome::Reply(address, Err(error))
                }
            },
            // Supabase's Kotlin client leaves before it rejoins, and so does phoenix.js after a join has timed out. A
            // `phx_close` would end the Kotlin client's next join.
            ("phx_leave", Some(_)) if during_rejoin => {
                self.suspend(client);
                Outcome::Reply(address, Ok(()))
            }
            ("phx_leave", Some(_)) => {
                self.end(client);
                Outcome::Left(address)
            }
            ("phx_leave", None) => Outcome::Reply(address, Ok(())),
            (_, None) => Outcome::Reply(address, Err("unmatched topic".into())),
            ("access_token", Some(channel)) => match channel.replace_token(client, &push).await {
                Ok(()) => Outcome::Reply(address, Ok(())),
                Err(error) => {
                    self.end(client);
                    Outcome::Revoked(Some(address), error)
                }
            },
            ("presence", Some(_)) => Outcome::Reply(address, self.change_presence(client, &push).await),
            (_, Some(channel)) => match channel.broadcast(client, push).await {
                Ok(true) => Outcome::Reply(address, Ok(())),
                Ok(false) => Outcome::Silent,
                Err(error) => Outcome::Reply(address, Err(error)),
            },
        }
    }

    /// Replaces the channel, if there is one. The inbox stays in the group meanwhile, and the presence entry online.
    async fn join(&mut self, client: &Client, push: &Push) -> Result<Joined, Failure> {
        let Client { node, inbox, .. } = client;
        let address = &push.address;
        name_len("topic", &address.topic)?;
        let params = JoinParams::parse(&push.payload)?;
        let channel = Channel::open(client, push, &params).await?;
        let group = channel.group().to_owned();

        let tracks_at_once = !is_supabase(&address.topic) && params.presence_key.is_some();
        let key = params.presence_key.unwrap_or_else(|| inbox.id().to_string());
        let continued = self.entry.take().filter(|entry| entry.continues_in(&group, &key));
        let entry = continued.unwrap_or_else(|| {
            let fields = if tracks_at_once { Some(Fields::new()) } else { None };
            Entry::new(group.clone(), key, fields)
        });
        self.entry.insert(entry).resume(&node.muster).await?;

        let mut joined = Joined { group, stored: None, presence: None };
        if params.private {
            joined.stored =
                Some(node.follow(&joined.group, params.replay, inbox.id(), address.serializer).await?);
        }
        if params.watches_presence {
            joined.presence = Some(node.rooms.watch(&joined.group, address.without_push_ref()).await?);
        }
        // Last, so that a failed join adds the inbox to no group.
        inbox.join(joined.group.as_str()).await.map_err(conceal)?;
        let replaced = self.channel.replace(channel);
        if let Some(replaced) = replaced.filter(|replaced| replaced.group() != joined.group) {
            inbox.leave(replaced.group());
        }
        Ok(joined)
    }

    async fn change_presence(&mut self, client: &Client, push: &Push) -> Result<(), Failure> {
        let Self { channel: Some(channel), entry: Some(entry) } = self else {
            return Err("unmatched topic".into());
        };
        match PresencePush::parse(&push.payload)? {
            PresencePush::Track(fields) => {
                channel.authorize(client, Action::Track { fields: &fields }).await?;
                entry.track(&client.node.muster, fields).await?;
            }
            PresencePush::Untrack => entry.untrack(),
        }
        Ok(())
    }

    async fn renew(&mut self, client: &Client) -> Outcome {
        let Some(channel) = &mut self.channel else { return Outcome::Silent };
        match channel.renew(client).await {
            Ok(()) => Outcome::Silent,
            Err(error) => {
                self.end(client);
                Outcome::Revoked(None, error)
            }
        }
    }

    /// Ends the channel of a client that is likely to join again, and keeps its presence fields for that join.
    fn suspend(&mut self, client: &Client) {
        self.leave_group(client);
        if let Some(entry) = &mut self.entry {
            entry.suspend(Instant::now() + client.node.settings.rejoin_timeout);
        }
    }

    /// Ends the channel, and removes its presence entry without the leave delay.
    fn end(&mut self, client: &Client) {
        self.leave_group(client);
        if let Some(mut entry) = self.entry.take() {
            entry.untrack();
        }
    }

    fn leave_group(&mut self, client: &Client) {
        if let Some(channel) = self.channel.take() {
            client.inbox.leave(channel.group());
        }
    }
}
