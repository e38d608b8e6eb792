//! Preparation and measurement of one workload on one system.

use std::array::from_fn;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use hearthdb_testkit::load::Window;
use hearthdb_testkit::sys;
use hearthdb_workload::load::{Pace, Recorder};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep_until, timeout};

use super::Arguments;
use super::channel::Channel;
use super::client::{Client, receive_pod_events, watch_key, watch_pods};
use super::report::Metrics;
use super::target::{NODES, TargetCluster};
use super::workloads::{Action, BUSY, Keys, MANY, PODS, QUIET, SMALL, TXN_PUTS, WATCHED, Workload};

/// Maximum time for a preparation, and for a measurement beyond its nominal duration.
const TIMEOUT: Duration = Duration::from_secs(300);
/// A workload of puts ends early at this volume, so that a round stays within etcd's quota.
const WRITTEN_BYTES_MAX: usize = 1 << 30;
/// Number of changes that a resumed watch is behind.
const BUSY_CHANGES: usize = 200_000;
const SMALL_PUT_INTERVAL: Duration = Duration::from_millis(10);
/// Number of connections that carry the streams of a fan-out.
const FAN_OUT_CONNECTIONS: usize = 64;

/// A system under test, and the data that it was given.
pub struct Store {
    pub cluster: TargetCluster,
    loaded: Vec<Keys>,
    /// The keys whose history was written last, and the revision before that history.
    history: Option<(Keys, i64)>,
}

impl Store {
    pub fn new(cluster: TargetCluster) -> Self {
        Self { cluster, loaded: Vec::new(), history: None }
    }

    /// Writes the data that `action` needs, unless an earlier workload needed it too.
    pub async fn prepare(&mut self, action: Action) -> Result<()> {
        let keys = match action {
            Action::Get(keys) | Action::Txn(keys) => keys,
            Action::Put(MANY) => MANY,
            Action::List(_)
            | Action::ListPast(_)
            | Action::ListKeys
            | Action::Count
            | Action::Update
            | Action::Replay => PODS,
            Action::Resume(_) => BUSY,
            _ => SMALL,
        };
        if !self.loaded.contains(&keys) {
            self.fill(keys, keys.count, TXN_PUTS).await?;
            self.loaded.push(keys);
        }
        let reads_history =
            matches!(action, Action::ListPast(_) | Action::Replay | Action::Resume(_));
        if reads_history && self.history.is_none_or(|(written, _)| written != keys) {
            self.history = Some((keys, self.client().await?.revision().await?));
            if keys == PODS {
                // Transactions would be faster, but Kubernetes changes one object per revision, and
                // the cost of a replay depends on that.
                self.fill(PODS, PODS.count, 1).await?;
            } else {
                self.fill(BUSY, BUSY_CHANGES, TXN_PUTS).await?;
                self.fill(QUIET, QUIET.count, TXN_PUTS).await?;
            }
        }
        Ok(())
    }

    /// Measures a prepared workload. Any failed operation fails the measurement.
    pub async fn measure(&self, workload: Workload, arguments: &Arguments) -> Result<Metrics> {
        let limit = arguments.warmup + arguments.seconds + TIMEOUT;
        timeout(limit, self.run(workload, arguments)).await?
    }

    async fn run(&self, workload: Workload, arguments: &Arguments) -> Result<Metrics> {
        let action = workload.action;
        let count = arguments.clients.map_or(workload.clients, usize::from);
        let mut addresses = self.cluster.addresses().await?;
        if let Some(role) = arguments.through {
            addresses = vec![addresses[role as usize]];
        }
        let connections = workload.connections.min(count);
        let mut clients = Client::connect(self.cluster.api, &addresses, connections, count).await?;
        // These tasks end only if they fail.
        let mut background = JoinSet::<Result<()>>::new();
        // Each watcher has a permit for every event that it has received.
        let mut deliveries = Vec::new();
        match action {
            Action::FanOut(streams) => {
                let channels = self.channels(FAN_OUT_CONNECTIONS).await?;
                let channels = channels.iter().cycle().take(streams);
                let watches =
                    try_join_all(channels.map(|channel| watch_key(channel, WATCHED.key(0), 0)))
                        .await?;
                clients[0].watchers.extend(watches.into_iter().map(|(stream, _)| stream));
            }
            Action::Update => {
                let revision = clients[0].revision().await?;
                for channel in self.channels(NODES).await? {
                    let mut stream = watch_pods(&channel, revision + 1).await?;
                    let events = Arc::new(Semaphore::new(0));
                    deliveries.push(Arc::clone(&events));
                    background.spawn(async move {
                        loop {
                            events.add_permits(receive_pod_events(&mut stream).await?);
                        }
                    });
                }
            }
            Action::LargePut(_) => {
                let (mut client, mut ticks) = (self.client().await?, interval(SMALL_PUT_INTERVAL));
                ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
                background.spawn(async move {
                    loop {
                        ticks.tick().await;
                        client.perform(Action::Put(SMALL), 0).await?;
                    }
                });
            }
            _ => {}
        }
        let windows = async {
            let Arguments { warmup, seconds, rate, .. } = *arguments;
            self.run_for(warmup, rate, action, &mut clients, &deliveries).await?;
            self.run_for(seconds, rate, action, &mut clients, &deliveries).await
        };
        tokio::select! {
            metrics = windows => metrics,
            Some(Ok(Err(error))) = background.join_next() => Err(error),
        }
    }

    /// The window lasts until the last operation is complete and its events have arrived. Cutting
    /// it off would misstate the cost of operations that take much of `duration`.
    async fn run_for(
        &self,
        duration: Duration,
        rate: Option<u32>,
        action: Action,
        clients: &mut Vec<Client>,
        deliveries: &[Arc<Semaphore>],
    ) -> Result<Metrics> {
        let operations_max = match action {
            Action::Put(keys) | Action::LargePut(keys) => {
                WRITTEN_BYTES_MAX / keys.value_bytes / clients.len()
            }
            _ => usize::MAX,
        };
        let past = self.history.map_or(0, |(_, revision)| revision);
        let (recorder, mut tasks) = (Arc::new(Recorder::new(1)), JoinSet::new());
        let (servers_before, client_before) = (self.cluster.cpu_time()?, sys::cpu_time("self")?);
        let (disk_before, started) = (self.cluster.disk_counts(), Instant::now());
        let (count, end) = (u32::try_from(clients.len())?, started + duration);
        for (mut client, number) in clients.drain(..).zip(0..) {
            let recorder = Arc::clone(&recorder);
            let open_loop = |rate: u32| Pace::open_loop(rate.into(), number, count, started);
            let mut pace = rate.map_or(Some(Pace::Closed), open_loop).context("invalid rate")?;
            tasks.spawn(async move {
                // Not the current time, so that a closed loop performs at least one operation.
                let mut completed = started;
                for _ in 0..operations_max {
                    let Some(due) = pace.wait_until_due(completed, end).await else {
                        sleep_until(end.into()).await;
                        break;
                    };
                    client.perform(action, past).await?;
                    completed = Instant::now();
                    recorder.record_success(0, completed - due, false);
                }
                anyhow::Ok(client)
            });
        }
        while let Some(client) = tasks.join_next().await {
            clients.push(client??);
        }
        let results = recorder.take();
        for events in deliveries {
            events.acquire_many(results.successes().try_into()?).await?.forget();
            ensure!(events.available_permits() == 0, "a watcher received too many events");
        }
        let window = Window { elapsed: started.elapsed(), results };
        let servers = self.cluster.cpu_time()?.saturating_sub(servers_before);
        let client = sys::cpu_time("self")?.saturating_sub(client_before);
        let disk = self.cluster.disk_counts();
        let operations = (window.results.successes() * NODES as u64) as f64;
        let [_, writes, bytes, flushes] = from_fn(|i| (disk[i] - disk_before[i]) / operations);
        Ok([
            window.rate(),
            window.quantile_ms(0.5),
            window.quantile_ms(0.99),
            window.cpu_per_success_us(servers),
            window.cpu_per_success_us(client),
            bytes / 1024.0,
            writes,
            flushes,
        ])
    }

    async fn fill(&self, keys: Keys, puts: usize, batch: usize) -> Result<()> {
        // Writing to the leader avoids the cost of forwarding.
        let clients = self.leader_clients(if batch == 1 { 128 } else { 8 }).await?;
        let writes = try_join_all(clients.into_iter().map(|client| client.fill(keys, puts, batch)));
        let written = timeout(TIMEOUT, writes).await?;
        written.map(drop).with_context(|| format!("load {}", self.cluster.log_tails()))
    }

    async fn client(&self) -> Result<Client> {
        Ok(self.leader_clients(1).await?.remove(0))
    }

    async fn leader_clients(&self, count: usize) -> Result<Vec<Client>> {
        Client::connect(self.cluster.api, &self.cluster.addresses().await?[..1], 1, count).await
    }

    async fn channels(&self, count: usize) -> Result<Vec<Channel>> {
        Channel::open_many(&self.cluster.addresses().await?, count).await
    }
}
