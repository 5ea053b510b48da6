//! One measurement: connects the clients, sends texts at a fixed rate, and checks and times the deliveries.

use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use tokio::time::{sleep, sleep_until, timeout};

use crate::check::{Inbox, check};
use crate::client::{Client, Tally};
use crate::protocol::Protocol;
use crate::row::Row;
use crate::servers::Servers;

const SETTLE_TIME: Duration = Duration::from_secs(1);
const WARM_UP_SECONDS: usize = 1;
/// Tokio's timers tick in milliseconds, so a text counts as late only after this time.
const TIMER_SLACK: Duration = Duration::from_millis(2);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// After this time without progress, the missing greetings or deliveries count as lost.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// An overloaded server needs many times the sending time to catch up.
const TIMEOUT_PER_SECOND: Duration = Duration::from_secs(45);

pub struct Sample {
    /// The servers' CPU time per delivery.
    pub cpu_us: f64,
    pub p50_ms: f64,
    pub p99_ms: f64,
    /// The growth of the servers' resident memory, per client.
    pub client_kib: f64,
}

pub async fn run(servers: &Servers, protocol: Protocol, row: &Row, seconds: usize) -> Result<Sample> {
    let limit = TIMEOUT_PER_SECOND * (WARM_UP_SECONDS + seconds) as u32;
    let sample = timeout(limit, measure(servers, protocol, row, seconds)).await;
    sample.with_context(|| format!("the measurement took more than {limit:?}"))?
}

async fn measure(servers: &Servers, protocol: Protocol, row: &Row, seconds: usize) -> Result<Sample> {
    let empty_kib = servers.resident_kib()?;
    let mut load = Load::connect(servers, protocol, row, WARM_UP_SECONDS + seconds).await?;
    sleep(SETTLE_TIME).await;
    load.send_for(WARM_UP_SECONDS).await?;

    let first_text = load.sent_us.len();
    let cpu_before = servers.cpu_time()?;
    load.send_for(seconds).await?;
    let cpu = servers.cpu_time()? - cpu_before;
    let grown_kib = servers.resident_kib()? as f64 - empty_kib as f64;

    let inboxes: Vec<_> = load.clients.iter().map(|client| client.take_inbox()).collect();
    check(row, load.sent_us.len(), &inboxes)?;
    let latencies_us = load.sorted_latencies_us(&inboxes, first_text);
    let percentile_ms = |percent| f64::from(latencies_us[latencies_us.len() * percent / 100]) / 1000.0;
    Ok(Sample {
        cpu_us: cpu.as_secs_f64() * 1e6 / latencies_us.len() as f64,
        p50_ms: percentile_ms(50),
        p99_ms: percentile_ms(99),
        client_kib: grown_kib / row.clients as f64,
    })
}

struct Load<'a> {
    row: &'a Row,
    clients: Vec<Rc<Client>>,
    tally: Rc<Tally>,
    /// The time from which each text's latency counts, by its number.
    sent_us: Vec<u32>,
}

impl<'a> Load<'a> {
    /// Returns once all clients have joined. Their inboxes have capacity for `seconds` of texts.
    async fn connect(servers: &Servers, protocol: Protocol, row: &'a Row, seconds: usize) -> Result<Self> {
        let mut load = Self { row, clients: Vec::new(), tally: Tally::new(), sent_us: Vec::new() };
        let texts_per_room = (row.texts_per_second * seconds).div_ceil(row.rooms());
        for number in 0..row.clients {
            let port = servers.port_for(number);
            let inbox = Inbox { deliveries: Vec::with_capacity(texts_per_room), positions: Vec::new() };
            let client =
                Client::connect(port, protocol, row.room_of(number), inbox, load.tally.clone()).await;
            load.clients.push(client.with_context(|| format!("client {number} cannot connect"))?);
        }
        let joined = load.wait_for(Tally::joined, row.clients).await?;
        ensure!(joined >= row.clients, "only {joined} of {} clients were told that they joined", row.clients);
        Ok(load)
    }

    /// Sends on a fixed schedule, whether or not the servers keep up, and then waits for the deliveries.
    async fn send_for(&mut self, seconds: usize) -> Result<()> {
        let rate = self.row.texts_per_second;
        let start = Instant::now();
        for index in 0..rate * seconds {
            let due = start + Duration::from_secs_f64(index as f64 / rate as f64);
            if due > Instant::now() {
                sleep_until(due.into()).await;
            }
            let sent = Instant::now().min(due + TIMER_SLACK);
            let text = self.sent_us.len();
            self.sent_us.push(self.tally.micros_at(sent));
            let sender = self.row.sender_of(text);
            let result = self.clients[sender].send_text(text).await;
            // A reader's error has the cause, such as a close code.
            self.tally.take_error()?;
            result.with_context(|| format!("client {sender} cannot send"))?;
        }
        // If deliveries are missing, the checker names them.
        self.wait_for(Tally::delivered, self.sent_us.len() * self.row.room_size).await?;
        Ok(())
    }

    /// Returns `counter` once it has reached `target` or has stalled.
    async fn wait_for(&self, counter: fn(&Tally) -> usize, target: usize) -> Result<usize> {
        let mut count = counter(&self.tally);
        let mut last_progress = Instant::now();
        while count < target && last_progress.elapsed() < STALL_TIMEOUT {
            sleep(POLL_INTERVAL).await;
            self.tally.take_error()?;
            if counter(&self.tally) > count {
                count = counter(&self.tally);
                last_progress = Instant::now();
            }
        }
        Ok(count)
    }

    /// Returns the latencies of the texts from `first_text` on. The inboxes must have passed the checker.
    fn sorted_latencies_us(&self, inboxes: &[Inbox], first_text: usize) -> Vec<u32> {
        let mut latencies_us = Vec::new();
        for delivery in inboxes.iter().flat_map(|inbox| &inbox.deliveries) {
            let text = delivery.text as usize;
            if text >= first_text {
                latencies_us.push(delivery.arrival_us.saturating_sub(self.sent_us[text]));
            }
        }
        latencies_us.sort_unstable();
        latencies_us
    }
}
