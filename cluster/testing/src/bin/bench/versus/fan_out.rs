//! The `watch` operation: delivery of one key's changes to many watchers.
//!
//! Each watcher has its own gRPC stream, and the streams share the connections. The next put is
//! sent when all watchers have the previous one. Each delivery counts as an operation, and its
//! latency starts when the put is sent.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures_util::future::try_join_all;
use hearth_etcd::path;
use hearth_etcd::proto::{WatchCommand, WatchCreateRequest, WatchRequest, WatchResponse};
use hearth_testing::load::Window;
use hearth_workload::load::Recorder;
use prost::Message;
use tokio::time::timeout;

use super::channel::{Channel, Stream, encode_frame};
use super::grpc;
use super::target::{TargetCluster, VALUE_BYTES};
use crate::requests;

const WATCHERS: usize = 1000;
const KEY: Bytes = Bytes::from_static(b"watched");
/// Maximum time to create a watch, or to deliver a put to all watchers.
const TIMEOUT: Duration = Duration::from_secs(15);

/// A writer on the leader, and watchers on all nodes.
pub struct FanOut {
    writer: Channel,
    put: Bytes,
    watchers: Vec<Stream>,
}

impl FanOut {
    /// Creates the watches, round-robin over `connections` connections.
    pub async fn open(target: &TargetCluster, connections: u32) -> Result<Self> {
        let addresses = target.addresses().await?;
        let mut channels = Vec::new();
        for (_, &address) in (0..connections).zip(addresses.iter().cycle()) {
            channels.push(Channel::open(address, path::WATCH).await?);
        }
        let create = Bytes::from(encode_frame(&WatchRequest {
            request: Some(WatchCommand::Create(WatchCreateRequest {
                key: KEY,
                ..WatchCreateRequest::default()
            })),
        }));
        let mut watchers = Vec::new();
        for i in (0..channels.len()).cycle().take(WATCHERS) {
            let stream = timeout(TIMEOUT, channels[i].stream(create.clone())).await;
            let mut stream =
                stream.context("cannot open a watch stream. Use more connections")??;
            let response = WatchResponse::decode(stream.receive().await?)?;
            ensure!(!response.canceled, "a watch was refused: {response:?}");
            watchers.push(stream);
        }
        let value = requests::random_value(0, VALUE_BYTES).into();
        Ok(Self {
            writer: Channel::open(addresses[0], path::PUT).await?,
            put: encode_frame(&grpc::put(KEY, &value)).into(),
            watchers,
        })
    }

    /// Sends puts for at least `duration`, and returns the deliveries.
    pub async fn run_for(&mut self, duration: Duration) -> Result<Window> {
        let (started, recorder) = (Instant::now(), Recorder::new(1));
        while started.elapsed() < duration {
            let delivered = timeout(TIMEOUT, self.deliver(&recorder)).await;
            delivered.context("a watcher did not receive a put")??;
        }
        Ok(Window { elapsed: started.elapsed(), results: recorder.take() })
    }

    async fn deliver(&mut self, recorder: &Recorder) -> Result<()> {
        let sent = Instant::now();
        let put = async { self.writer.call(self.put.clone()).await.context("put") };
        let deliveries = self.watchers.iter_mut().map(|watcher| async move {
            let response = WatchResponse::decode(watcher.receive().await?)?;
            ensure!(response.events.len() == 1, "expected one event: {response:?}");
            recorder.record_success(0, sent.elapsed(), false);
            Ok(())
        });
        tokio::try_join!(put, try_join_all(deliveries))?;
        Ok(())
    }
}
