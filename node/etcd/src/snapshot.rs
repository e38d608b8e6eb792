//! Saves the store as an etcd snapshot, and restores one.

use std::fmt::Write as _;
use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use hearthdb_etcd_api::proto::{EmptyRequest, KeyValue, SnapshotResponse};
use hearthdb_etcd_api::snapshot::{self, SnapshotKeys, SnapshotReader, SnapshotState};
use hearthdb_raft::{ClusterOrigin, ForeignState, NewCluster, RestorePolicy};
use hearthdb_state::command::key::{Key, KeyRange, is_internal};
use hearthdb_state::state::contents::State;
use hearthdb_state::state::indexes::Phase;
use hearthdb_state::state::record::Record;
use hearthdb_state::types::member::Member;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tonic::Code;

use crate::accounts;
use crate::call::Call;
use crate::convert::{key_value, stored_entry};
use crate::error::Error;

const QUEUED_PIECES_MAX: usize = 4;
/// The memory that writing a snapshot takes for each key.
const KEY_MEMORY_BYTES: usize = 16;
/// Time for which a client may stop reading. Its view keeps replaced data in memory and on disk.
const STALL_MAX: Duration = Duration::from_secs(60);

/// `Maintenance.Snapshot`. Like etcd, a member without a quorum saves the state that it has.
pub(super) async fn save(
    call: Arc<Call>,
    mut requests: BoxStream<'static, Result<EmptyRequest, Error>>,
) -> Result<BoxStream<'static, Result<SnapshotResponse, Error>>, Error> {
    let _waiting = call.store().await?.buffers.join_backlog(call.principal_name(), 0)?;
    call.receive(call.record.started, requests.try_next()).await?;
    let permit = Arc::clone(&call.listener.permits.snapshots).acquire_owned().await;
    // A snapshot has no paged form, so it only waits for its turn.
    let store = call.store().await?;
    let (mut list, keys) = (store.open_list(), store.unchecked_view()?.keys.len());
    call.resize_list(&mut list, keys * KEY_MEMORY_BYTES).await?;
    let view = match call.read_view(false, None).await {
        Err(error) if error.is_leaderless() => {
            tracing::warn!("there is no leader, so the etcd snapshot may lack the latest writes");
            call.read_view(true, None).await?
        }
        view => view?,
    };
    let (view, losses) = tokio::task::spawn_blocking(move || {
        let losses = describe_losses(&view);
        (view, losses)
    })
    .await
    .map_err(|error| Error::new(Code::Internal, format!("cannot check the snapshot: {error}")))?;
    match losses {
        Some(losses) if call.listener.allows_lossy_snapshots => {
            tracing::warn!("an etcd snapshot loses {losses}. Use `hearth backup save` too");
        }
        Some(losses) => {
            let message = format!(
                "an etcd snapshot would lose {losses}. Use `hearth backup save`, or set \
                 etcd.allow_lossy_snapshots on this node to permit the snapshot anyway"
            );
            return Err(Error::new(Code::FailedPrecondition, message));
        }
        None => {}
    }
    let view = store.hold_view(view);
    let (sender, mut receiver) = mpsc::channel(QUEUED_PIECES_MAX);
    let writer = tokio::task::spawn_blocking(move || {
        let _held = (permit, list);
        let send = async |piece| {
            let stalled = |_| io::Error::other(format!("it was not read for {STALL_MAX:?}"));
            tokio::select! {
                biased;
                error = view.aborted() => Err(error),
                sent = sender.send_timeout(piece, STALL_MAX) => sent.map_err(stalled),
            }
        };
        write(&view.get()?, &mut |piece| Handle::current().block_on(send(piece)))
    });
    let failure = stream::once(writer).filter_map(async |result| {
        let error = result.unwrap_or_else(|panic| Err(panic.into())).err()?;
        Some(Err(Error::new(Code::Internal, format!("cannot complete the snapshot: {error}"))))
    });
    Ok(stream::poll_fn(move |cx| receiver.poll_recv(cx)).map(Ok).chain(failure).boxed())
}

fn write(view: &State, send: &mut dyn FnMut(SnapshotResponse) -> io::Result<()>) -> io::Result<()> {
    let mut records = Vec::with_capacity(view.keys.len());
    records.extend(view.client_keys(&KeyRange::all()));
    records.sort_unstable_by_key(|record| (record.revision, record.key()));
    // etcd lets a watch start at the compacted revision, so all of its events are needed.
    let mut deleted = view.last_deleted_keys()?;
    // `etcdutl snapshot restore --bump-revision` counts from the last row, and ignores the compaction
    // (3.5.30, `modifyLatestRevision` in etcdutl/snapshot/v3_snapshot.go).
    if view.revision() > 1 {
        deleted.push(Key::default());
    }
    let leases = view.sessions_after(0).map(|it| (it.id, it.ttl_ms.div_ceil(1000).cast_signed()));
    let (revision, accounts) =
        (view.revision().cast_signed(), accounts::to_message(&view.policy.accounts));
    let state = SnapshotState { revision, leases: leases.collect(), accounts };
    snapshot::write(
        &state,
        &mut ViewKeys { records, deleted, revision, read: view.value_reader() },
        send,
    )
}

/// Lists the data that etcd's format cannot hold, if there is any. Tokens and locks do not count,
/// because a restore drops them anyway, and content types do not, because most keys have one.
fn describe_losses(view: &State) -> Option<String> {
    let with_ttl = view.index_trees.expiries().filter(|record| record.expires_at_ms().is_some());
    let indexes = view.indexes.iter().filter(|index| index.phase != Phase::Dropping);
    let counts = [
        ("age lists", view.ages.len()),
        ("TTLs", with_ttl.filter(|record| !is_internal(record.key())).count()),
        ("indexes", indexes.count()),
    ];
    let lost = counts.into_iter().filter(|(_, count)| *count > 0);
    let lost = Vec::from_iter(lost.map(|(kind, count)| format!("{kind} ({count})")));
    (!lost.is_empty()).then(|| lost.join(", "))
}

struct ViewKeys<'a, F> {
    records: Vec<&'a Record>,
    /// The keys that were deleted at `revision`, which follow the records.
    deleted: Vec<Key>,
    revision: i64,
    read: F,
}

impl<F: FnMut(&Record, &mut Vec<u8>) -> io::Result<()>> SnapshotKeys for ViewKeys<'_, F> {
    fn describe(&self, index: usize) -> Option<(KeyValue, usize)> {
        if let Some(record) = self.records.get(index) {
            return Some((key_value(record.key(), record, Bytes::new()), record.value_bytes()));
        }
        let key = self.deleted.get(index - self.records.len())?.to_vec().into();
        Some((KeyValue { key, mod_revision: self.revision, ..KeyValue::default() }, 0))
    }

    fn append_value(&mut self, index: usize, out: &mut Vec<u8>) -> io::Result<()> {
        self.records.get(index).map_or(Ok(()), |record| (self.read)(record, out))
    }
}

/// A snapshot file to restore. Its methods block on I/O.
pub struct Snapshot(SnapshotReader<File>);

impl Snapshot {
    /// See [`SnapshotReader::open`].
    pub fn open(file: File, skip_hash_check: bool) -> io::Result<Self> {
        SnapshotReader::open(file, skip_hash_check).map(Self)
    }

    /// Fails if [`Snapshot::restore`] would refuse the contents.
    pub fn check(mut self) -> anyhow::Result<()> {
        self.state()?.check(&mut |add| self.0.read_keys(|pair| add(stored_entry(pair))))?;
        Ok(())
    }

    /// Creates a new cluster. Returns it, and text that lists what was kept.
    pub fn restore(
        mut self,
        data_dir: &Path,
        member: Member,
        origin: ClusterOrigin,
        policy: RestorePolicy,
    ) -> LocalBoxFuture<'_, anyhow::Result<(NewCluster, String)>> {
        Box::pin(async move {
            let cluster = hearthdb_raft::restore_foreign(
                self.state()?,
                &mut |add| self.0.read_keys(|pair| add(stored_entry(pair))),
                data_dir,
                member,
                origin,
                policy,
            )
            .await?;
            let SnapshotState { leases, accounts, .. } = self.0.state;
            let (keys, leases) = (cluster.counts.keys, leases.len());
            let (users, roles) = (accounts.users.len(), accounts.roles.len());
            let mut kept =
                format!("Kept: keys {keys}, leases {leases}, users {users}, roles {roles}.\n");
            if cluster.counts.web_sessions > 0 {
                writeln!(kept, "Dropped: web sessions {}.", cluster.counts.web_sessions)?;
            }
            Ok((cluster, kept))
        })
    }

    fn state(&self) -> anyhow::Result<ForeignState> {
        let SnapshotState { revision, leases, accounts } = &self.0.state;
        let ttl_ms = |ttl_s: i64| ttl_s.max(0).cast_unsigned().saturating_mul(1000);
        Ok(ForeignState {
            revision: revision.cast_unsigned(),
            sessions: leases.iter().map(|(id, ttl_s)| (*id, ttl_ms(*ttl_s))).collect(),
            accounts: accounts::from_message(accounts)
                .map_err(|error| anyhow::anyhow!("{}", error.status().message()))?,
        })
    }
}
