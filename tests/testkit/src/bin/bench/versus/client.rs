//! The requests of each action, and the checks of their responses.

use std::net::SocketAddr;
use std::sync::LazyLock;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use futures_util::future::try_join_all;
use hearth_client::batch::Operation;
use hearthdb_etcd_api::path;
use hearthdb_etcd_api::proto::{
    Compare, CompareResult, CompareTarget, LeaseGrantRequest, LeaseGrantResponse,
    LeaseRevokeRequest, LeaseRevokeResponse, Operand, PutResponse, RangeRequest, RangeResponse,
    TxnRequest, TxnRequestOp, TxnResponse, WatchCancelRequest, WatchCommand, WatchCreateRequest,
    WatchRequest, WatchResponse,
};
use hearthdb_testkit::etcd_requests::{put_request, range, txn};
use hearthdb_testkit::seed;
use hearthdb_workload::load::http1;
use prost::Message;
use rand::RngExt;
use rand::rngs::StdRng;

use super::channel::{Channel, Stream, encode_frame};
use super::workloads::{Action, Keys, LEASED, PODS, QUIET, SMALL, TXN_PUTS, WATCHED};
use crate::requests;

/// Values are slices of these bytes, so that they differ but cost nothing to generate.
static RANDOM: LazyLock<Vec<u8>> = LazyLock::new(|| requests::random_value(4 << 20));

/// The API that a client uses.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Api {
    /// The etcd API.
    Grpc,
    /// Hearth's own API, which is used only for puts and gets.
    Http,
}

enum Connection {
    Grpc(Channel),
    Http(http1::Connection),
}

/// A client with one operation in flight.
pub struct Client {
    connection: Connection,
    number: usize,
    clients: usize,
    rng: StdRng,
    random: &'static [u8],
    /// The streams that [`Action::FanOut`] waits for.
    pub watchers: Vec<Stream>,
}

impl Client {
    /// Creates `clients` clients, round-robin over `addresses`. With gRPC, they share `channels`
    /// connections.
    pub async fn connect(
        api: Api,
        addresses: &[SocketAddr],
        channels: usize,
        clients: usize,
    ) -> Result<Vec<Self>> {
        let connections: Vec<_> = match api {
            Api::Grpc => {
                let channels = Channel::open_many(addresses, channels).await?;
                channels.into_iter().cycle().take(clients).map(Connection::Grpc).collect()
            }
            Api::Http => {
                let open = |address: &SocketAddr| http1::Connection::new((*address).into(), None);
                addresses.iter().cycle().take(clients).map(open).map(Connection::Http).collect()
            }
        };
        let new = |(number, connection)| Self {
            connection,
            number,
            clients,
            rng: seed::rng(number as u64),
            random: RANDOM.as_slice(),
            watchers: Vec::new(),
        };
        Ok(connections.into_iter().enumerate().map(new).collect())
    }

    /// Performs one operation. Actions that read the history start from the revision `past`.
    pub async fn perform(&mut self, action: Action, past: i64) -> Result<()> {
        match action {
            Action::Put(keys) | Action::LargePut(keys) => {
                let index = self.rng.random_range(0..keys.count);
                self.write(keys, index).await?;
            }
            Action::Get(keys) => {
                let index = self.rng.random_range(0..keys.count);
                self.read(keys, index).await?;
            }
            Action::Txn(keys) => {
                let first = self.rng.random_range(0..keys.count);
                self.put_many(keys, first, TXN_PUTS).await?;
            }
            Action::Lease => {
                let grant = LeaseGrantRequest { ttl: 60, id: 0 };
                let LeaseGrantResponse { id, .. } = self.call(path::LEASE_GRANT, grant).await?;
                ensure!(id != 0, "no lease was granted");
                self.put(LEASED, self.number, id).await?;
                self.call::<LeaseRevokeResponse>(path::LEASE_REVOKE, LeaseRevokeRequest { id })
                    .await?;
            }
            Action::OpenWatch => {
                let (mut stream, watch_id) = watch_key(self.channel()?, WATCHED.key(0), 0).await?;
                stream.send(watch_frame(WatchCommand::Cancel(WatchCancelRequest { watch_id })))?;
                let response = WatchResponse::decode(stream.receive().await?)?;
                ensure!(response.canceled, "the watch was not cancelled");
            }
            Action::List(page) => self.list(page, 0, false).await?,
            Action::ListPast(page) => self.list(page, past, false).await?,
            Action::ListKeys => self.list(PODS.count, 0, true).await?,
            Action::Count => {
                let request = RangeRequest { count_only: true, ..range(PODS.key(0), PODS.end()) };
                let RangeResponse { count, .. } = self.call(path::RANGE, request).await?;
                ensure!(usize::try_from(count)? == PODS.count, "counted {count} pods");
            }
            Action::Update => self.update().await?,
            Action::Replay => {
                let (mut stream, mut events) = (watch_pods(self.channel()?, past + 1).await?, 0);
                while events < PODS.count {
                    events += receive_pod_events(&mut stream).await?;
                }
                ensure!(events == PODS.count, "replayed {events} events");
            }
            Action::FanOut(_) => {
                let revision = self.put(WATCHED, 0, 0).await?;
                for stream in &mut self.watchers {
                    ensure!(receive_event(stream).await? == revision, "received the wrong event");
                }
            }
            Action::Resume(watches) => {
                let channel = &*self.channel()?;
                try_join_all((0..watches).map(|index| async move {
                    let (mut stream, _) = watch_key(channel, QUIET.key(index), past + 1).await?;
                    receive_event(&mut stream).await
                }))
                .await?;
            }
        }
        Ok(())
    }

    /// Writes this client's share of `puts` consecutive keys, with `batch` keys in each revision.
    pub async fn fill(mut self, keys: Keys, puts: usize, batch: usize) -> Result<()> {
        for first in (self.number * batch..puts).step_by(self.clients * batch) {
            self.put_many(keys, first, batch).await?;
        }
        Ok(())
    }

    /// Puts a key.
    pub async fn write(&mut self, keys: Keys, index: usize) -> Result<()> {
        let value = self.value(keys);
        let Connection::Http(connection) = &mut self.connection else {
            return self.put(keys, index, 0).await.map(drop);
        };
        let request = http1::put(&keys.path(index), value);
        let status = connection.send(&request).await?.status;
        ensure!(status == 200 || status == 201, "status {status}");
        Ok(())
    }

    /// Gets a key.
    async fn read(&mut self, keys: Keys, index: usize) -> Result<()> {
        let Connection::Http(connection) = &mut self.connection else {
            return self.get(keys, index).await.map(drop);
        };
        let head = connection.send(&http1::get(&keys.path(index))).await?;
        ensure!(
            head.status == 200 && head.body_bytes == keys.value_bytes,
            "wrong or missing value"
        );
        Ok(())
    }

    /// Returns the store's current revision.
    pub async fn revision(&mut self) -> Result<i64> {
        let response: RangeResponse = self.call(path::RANGE, range(SMALL.key(0), "")).await?;
        Ok(response.header.context("no header")?.revision)
    }

    async fn call<R: Message + Default>(
        &mut self,
        path: &'static str,
        request: impl Message,
    ) -> Result<R> {
        let frame = encode_frame(&request);
        Ok(R::decode(self.channel()?.call(path, frame).await?)?)
    }

    fn channel(&mut self) -> Result<&mut Channel> {
        match &mut self.connection {
            Connection::Grpc(channel) => Ok(channel),
            Connection::Http(_) => bail!("the action needs the etcd API"),
        }
    }

    fn value(&mut self, keys: Keys) -> Bytes {
        let start = self.rng.random_range(0..self.random.len() - keys.value_bytes);
        Bytes::from_static(&self.random[start..start + keys.value_bytes])
    }

    /// Returns the revision of the put.
    async fn put(&mut self, keys: Keys, index: usize, lease: i64) -> Result<i64> {
        let request = put_request(keys.key(index), self.value(keys), lease);
        let response: PutResponse = self.call(path::PUT, request).await?;
        Ok(response.header.context("no header")?.revision)
    }

    /// Returns the revision of the key.
    async fn get(&mut self, keys: Keys, index: usize) -> Result<i64> {
        let RangeResponse { kvs, .. } = self.call(path::RANGE, range(keys.key(index), "")).await?;
        ensure!(kvs.len() == 1 && kvs[0].value.len() == keys.value_bytes, "wrong or missing value");
        Ok(kvs[0].mod_revision)
    }

    async fn put_many(&mut self, keys: Keys, first: usize, count: usize) -> Result<()> {
        let puts: Vec<_> =
            (first..first + count).map(|i| (keys.key(i), self.value(keys))).collect();
        if let Connection::Http(connection) = &mut self.connection {
            // Drop the leading slash, as `Keys::path` does.
            let put = |(key, value): (Bytes, Bytes)| {
                Operation::put(String::from_utf8_lossy(&key[1..]), value)
            };
            let mut batch = requests::batch(&Vec::from_iter(puts.into_iter().map(put)));
            return batch.send(connection, 0).await.map_err(anyhow::Error::msg);
        }
        let puts = puts.into_iter().map(|(key, value)| put_request(key, value, 0));
        self.txn(txn(puts.map(TxnRequestOp::Put))).await
    }

    async fn txn(&mut self, request: TxnRequest) -> Result<()> {
        let count = request.success.len();
        let response: TxnResponse = self.call(path::TXN, request).await?;
        ensure!(response.succeeded && response.responses.len() == count, "a transaction failed");
        Ok(())
    }

    /// Updates a pod as Kubernetes does. Each client has its own pods, so every swap must succeed.
    async fn update(&mut self) -> Result<()> {
        let index =
            self.rng.random_range(0..PODS.count / self.clients) * self.clients + self.number;
        let (key, revision) = (PODS.key(index), self.get(PODS, index).await?);
        let request = TxnRequest {
            compare: vec![Compare {
                result: CompareResult::Equal.into(),
                target: CompareTarget::Mod.into(),
                key: key.clone(),
                range_end: Bytes::new(),
                operand: Some(Operand::ModRevision(revision)),
            }],
            failure: txn([TxnRequestOp::Range(range(key.clone(), ""))]).success,
            ..txn([TxnRequestOp::Put(put_request(key, self.value(PODS), 0))])
        };
        self.txn(request).await
    }

    /// Lists all pods at `revision`, or at that of the first page if it is 0.
    async fn list(&mut self, page: usize, mut revision: i64, keys_only: bool) -> Result<()> {
        let limit = if page < PODS.count { i64::try_from(page)? } else { 0 };
        for first in (0..PODS.count).step_by(page) {
            let request =
                RangeRequest { limit, revision, keys_only, ..range(PODS.key(first), PODS.end()) };
            let RangeResponse { header, kvs, more, count } =
                self.call(path::RANGE, request).await?;
            if revision == 0 {
                revision = header.context("no header")?.revision;
            }
            let remaining = PODS.count - first;
            ensure!(kvs.len() == page, "a page has {} pods", kvs.len());
            ensure!(
                usize::try_from(count)? == remaining && more == (remaining > page),
                "wrong count"
            );
            ensure!(kvs[0].key == PODS.key(first) && kvs[0].mod_revision <= revision, "wrong pod");
            let value_bytes = if keys_only { 0 } else { PODS.value_bytes };
            ensure!(kvs.iter().all(|kv| kv.value.len() == value_bytes), "wrong value size");
        }
        Ok(())
    }
}

fn watch_frame(command: WatchCommand) -> Bytes {
    encode_frame(&WatchRequest { request: Some(command) })
}

async fn watch(channel: &Channel, request: WatchCreateRequest) -> Result<(Stream, i64)> {
    let mut stream =
        channel.clone().stream(path::WATCH, watch_frame(WatchCommand::Create(request))).await?;
    let response = WatchResponse::decode(stream.receive().await?)?;
    ensure!(response.created && !response.canceled, "watch refused: {}", response.cancel_reason);
    Ok((stream, response.watch_id))
}

/// Watches a key on a new stream, and returns the stream and the ID of the watch.
pub async fn watch_key(
    channel: &Channel,
    key: Bytes,
    start_revision: i64,
) -> Result<(Stream, i64)> {
    watch(channel, WatchCreateRequest { key, start_revision, ..Default::default() }).await
}

/// Watches all pods as Kubernetes does.
pub async fn watch_pods(channel: &Channel, start_revision: i64) -> Result<Stream> {
    let (key, range_end) = (PODS.key(0), PODS.end());
    let request =
        WatchCreateRequest { key, range_end, start_revision, prev_kv: true, ..Default::default() };
    Ok(watch(channel, request).await?.0)
}

/// Returns the number of events in the next message of [`watch_pods`].
pub async fn receive_pod_events(stream: &mut Stream) -> Result<usize> {
    let WatchResponse { canceled, events, .. } = WatchResponse::decode(stream.receive().await?)?;
    ensure!(!canceled, "the watch was cancelled");
    let pairs = events.iter().flat_map(|event| event.kv.iter().chain(&event.prev_kv));
    let values = pairs.filter(|kv| kv.value.len() == PODS.value_bytes).count();
    ensure!(values == 2 * events.len(), "an event lacks a value");
    Ok(events.len())
}

/// Returns the revision of the only event in the next message.
async fn receive_event(stream: &mut Stream) -> Result<i64> {
    let events = WatchResponse::decode(stream.receive().await?)?.events;
    ensure!(events.len() == 1, "received {} events instead of one", events.len());
    Ok(events[0].kv.as_ref().context("an event has no key")?.mod_revision)
}
