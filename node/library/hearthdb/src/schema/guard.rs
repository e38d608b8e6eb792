//! Keeps a stale release from undoing the work of newer ones. [`history`] has the rules.
//!
//! **Invariant.** Nothing of the application writes until a quorum has confirmed that its release is not
//! stale, and has listed it. That is its *admission*. A node waits for it before it runs anything, unless it
//! is cut off and restarts the build that it last ran. It then serves what needs no quorum.
//!
//! A release that becomes stale later only stops its backfills. Each of their transactions reads the
//! history, so none commits after the one that made it stale. The polling here only stops their tasks, and
//! reports the node.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use anyhow::anyhow;
use hearthdb_monitoring::log_throttle::LogThrottle;
use hearthdb_raft::RaftStore;
use hearthdb_server::request::node_state::NodeState;
use hearthdb_server::request::problem::Problem;
use hearthdb_server::status::application_health::STALE_REASON;
use hearthdb_server::status::table_scans::query_unreachable_members;
use hearthdb_server::table_follower::wait_for_store;
use hearthdb_server::transactions::local_store::LocalStore;
use hearthdb_server::transactions::scheduler::Scheduler;
use hearthdb_store::backend::LaterReleases;
use hearthdb_store::schema::TableNames;
use hearthdb_store::{Code, Error, Result, Store, Transaction};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until};

use crate::app::App;
use crate::context::Context;
use crate::error::{NodeError, NodeErrorKind};
use crate::schema::history::{self, BUILDS, Build, History, Identity, Unit};
use crate::schema::release::{EXECUTABLE_HASH, RELEASES, ReleaseRecord, add_release, with_remedy};
use crate::schema::{Schema, fingerprint};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Time in which a restarted node normally hears from its leader.
const CONTACT_TIME: Duration = Duration::from_secs(2);

/// Decides whether the release that this node runs is stale.
#[derive(Clone)]
pub(crate) struct ReleaseGuard {
    pub(super) version: &'static str,
    /// It changes once, when the setup has run.
    identity: Arc<Mutex<Identity>>,
    /// The setting `force_backfills`, with which no release is stale. `dev` sets it, so that any edit can be undone.
    is_forced: bool,
    /// The end of [`CONTACT_TIME`], once the store is open.
    contact_deadline: Arc<OnceLock<Instant>>,
    node: Weak<NodeState>,
    /// Its writes need no admission.
    pub(super) store: Store,
    scheduler: Arc<Scheduler>,
}

impl ReleaseGuard {
    /// Holds back the application's writes, and asks for its admission in the background.
    pub(crate) fn new(
        app: &App,
        is_forced: bool,
        node: &Arc<NodeState>,
        context: &Context,
    ) -> Self {
        let version = app.program.version;
        let declarations = fingerprint::of_declarations(&app.schema);
        // `hearthd` and a node with `store_only` run no application, so they have no release.
        let has_release = app.has_code() && !node.store.is_compute_only;
        let executable = if has_release { *EXECUTABLE_HASH } else { None };
        let identity = Identity {
            version: version.to_owned(),
            all_declarations: app.setup.is_none().then(|| declarations.clone()),
            declarations: Some(declarations),
            executable: executable.map(|hash| format!("{hash:016x}")),
        };
        let guard = Self {
            version,
            identity: Arc::new(Mutex::new(identity.clone())),
            is_forced,
            contact_deadline: Arc::default(),
            node: Arc::downgrade(node),
            store: LocalStore::for_backfills(&context.scheduler, false),
            scheduler: Arc::clone(&context.scheduler),
        };
        if has_release {
            guard.share_identity(node, identity.clone());
            node.hosted.health.set_admitted(false);
            guard.spawn_admission(node, identity, &app.schema);
        }
        guard
    }

    /// Asks for the admission again, with the declarations that the setup has left in `schema`.
    pub(crate) fn end_setup(&self, node: &NodeState, schema: &Schema) {
        if !node.store.is_compute_only {
            let mut identity = self.identity.lock();
            identity.all_declarations = Some(fingerprint::of_declarations(schema));
            self.share_identity(node, identity.clone());
            node.hosted.health.set_admitted(false);
            self.spawn_admission(node, identity.clone(), schema);
        }
    }

    pub(super) fn identity(&self) -> Identity {
        self.identity.lock().clone()
    }

    pub(super) fn is_stale(&self, history: &History, unit: Unit) -> bool {
        !self.is_forced && history.is_stale(&self.identity(), unit)
    }

    pub(super) fn owns_catalog(&self, history: &History) -> bool {
        self.is_forced || history.owns_catalog(&self.identity())
    }

    /// Returns whether the operator has forced the return to a release that has served before.
    pub(super) async fn is_forced_return(&self) -> bool {
        // After an error, the release is checked like a new one.
        self.is_forced && self.local_history().await.is_ok_and(|it| it.is_return(&self.identity()))
    }

    /// Lets typed writes tell which newer releases have started. An invalid list may hide any.
    fn share_identity(&self, node: &NodeState, identity: Identity) {
        let is_forced = self.is_forced;
        node.hosted.set_release_test(Box::new(move |json| {
            let names = match serde_json::from_slice::<Vec<Build>>(json) {
                Ok(builds) => history::later_releases(&builds, &identity),
                Err(_) => vec![TableNames::new()],
            };
            LaterReleases { names: names.into(), is_forced }
        }));
    }

    fn spawn_admission(&self, node: &NodeState, identity: Identity, schema: &Schema) {
        let has_tables = !schema.is_empty();
        let mut names = TableNames::new();
        for table in &schema.tables {
            names.entry(table.prefix.clone()).or_default().extend(&table.names);
        }
        let start =
            move |guard: Self| guard.request_admission(identity.clone(), has_tables, names.clone());
        tokio::spawn(node.supervisor.restarting("release admission", self.clone(), start));
    }

    async fn request_admission(self, identity: Identity, has_tables: bool, names: TableNames) {
        let Some(node) = self.node.upgrade() else { return };
        let raft = wait_for_store(&node).await;
        let log_throttle = LogThrottle::default();
        let is_admitted = loop {
            match self.try_admission(raft, has_tables, &names).await {
                Ok(is_admitted) => break is_admitted,
                // Only a release that is not stale writes, and it may be the one that frees the store.
                Err(error) if error.code() == Code::StorageFull => break true,
                Err(error) if error.code() == Code::UnexpectedValue && self.is_forced => {
                    break true;
                }
                Err(error) if error.code() == Code::UnexpectedValue => {
                    if log_throttle.should_log("admission") {
                        tracing::error!("{}", error.full_detail());
                    }
                }
                Err(error) => {
                    tracing::debug!(%error, "cannot tell yet whether the release is stale")
                }
            }
            sleep(RETRY_DELAY).await;
        };
        // The lock keeps the setup from ending meanwhile, after which this result no longer suffices.
        let current = self.identity.lock();
        if !is_admitted {
            self.refuse(&node);
        } else if *current == identity {
            node.hosted.health.set_admitted(true);
        }
    }

    async fn try_admission(
        &self,
        raft: &RaftStore,
        has_tables: bool,
        names: &TableNames,
    ) -> Result<bool> {
        // An application that has never declared a table gets no keys.
        raft.linearizable_view().await.map_err(Problem::from)?;
        if !has_tables && !has_history(raft) {
            return Ok(true);
        }
        let members = self.members().await?;
        let guard = self.clone();
        let names = names.clone();
        let admission = self.store.transact(async move |tx| -> Result<bool> {
            let identity = guard.identity();
            let stored = read_history(tx).await?;
            let mut history = stored.clone();
            members.detect_rollback(&mut history);
            if guard.is_stale(&history, Unit::Release) {
                return Ok(false);
            }
            // A new build counts only once it has passed the row check.
            if identity.all_declarations.is_some() && history.has_started(&identity) {
                history.start(&identity, members.own_id);
                members.detect_rollback(&mut history);
            }
            history.describe(&identity, &names);
            write_history(tx, &stored, &history);
            Ok(true)
        });
        admission.await
    }

    fn refuse(&self, node: &NodeState) {
        node.hosted.table_scans.mark_stale();
        node.hosted.health.refuse();
        tracing::error!(version = self.version, "{STALE_REASON}");
    }

    /// Waits until the application may run. After an `Ok`, it may still have to wait before it writes.
    pub(super) async fn wait_for_admission(&self, node: &NodeState) -> Result<(), NodeError> {
        tokio::select! {
            biased;
            _ = node.hosted.health.wait_for_admission() => {}
            () = self.wait_until_restart_is_cut_off(node) => {}
        }
        check_admission(node)
    }

    async fn wait_until_restart_is_cut_off(&self, node: &NodeState) {
        let raft = wait_for_store(node).await;
        sleep_until(*self.contact_deadline.get_or_init(|| Instant::now() + CONTACT_TIME)).await;
        while !(self.is_restart(raft).await && raft.leader_contact_error().await.is_some()) {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns whether this node's own copy of the store has no objection to the release.
    async fn is_restart(&self, raft: &RaftStore) -> bool {
        let Ok(history) = self.local_history().await else { return false };
        if history.builds.is_empty() {
            return raft.applied_index() > 0;
        }
        history.is_restart(&self.identity(), raft.identity().node_id)
            && !self.is_stale(&history, Unit::Release)
    }

    async fn local_history(&self) -> Result<History> {
        let builds = self.store.get(BUILDS).local().await.map_err(with_remedy)?;
        let releases = self.store.get(RELEASES).local().await.map_err(with_remedy)?;
        let releases = releases.map_or_default(|entry| entry.value);
        Ok(to_history(builds.map_or_default(|entry| entry.value), &releases))
    }

    fn member_id(&self) -> Result<u64> {
        let node = self.node.upgrade().ok_or_else(stopped)?;
        Ok(node.store.get().ok_or_else(stopped)?.identity().node_id)
    }

    /// Queries the members only while they run different builds.
    pub(super) async fn members(&self) -> Result<Members> {
        let node = self.node.upgrade().ok_or_else(stopped)?;
        let raft = node.store.get().ok_or_else(stopped)?;
        let own_id = raft.identity().node_id;
        let mut down = BTreeSet::new();
        if self.local_history().await?.is_mixed() {
            down = query_unreachable_members(raft).await;
            down.remove(&own_id);
        }
        let all = raft.local_members().into_iter().map(|(id, ..)| id).chain([own_id]).collect();
        Ok(Members { own_id, all, down })
    }

    /// Makes the release count once `tx` commits, also for the nodes of Hearth 0.7.0.
    pub(super) async fn record_start(&self, tx: &Transaction, stored: &History) -> Result<()> {
        let mut history = stored.clone();
        history.start(&self.identity(), self.member_id()?);
        write_history(tx, stored, &history);
        add_release(tx, ReleaseRecord::unchecked(self.version)).await
    }

    /// Like [`ReleaseGuard::store`], but it leaves a part of each quota to other writes.
    pub(super) fn first_pass_store(&self) -> Store {
        LocalStore::for_backfills(&self.scheduler, true)
    }

    /// Returns whether this node knows that its release or its build is stale, and reports that once.
    pub(super) async fn check(&self, unit: Unit) -> Result<bool> {
        if self.is_forced || !self.is_stale(&self.local_history().await?, unit) {
            return Ok(false);
        }
        // Only a stale release asks the leader, in case of a rollback.
        let history = self.store.transact(async |tx| read_history(tx).await).await?;
        let is_stale = self.is_stale(&history, unit);
        if is_stale && self.node.upgrade().is_some_and(|node| node.hosted.table_scans.mark_stale())
        {
            tracing::warn!(
                version = self.version,
                "two later builds have started, so this one runs no backfill, which could undo their \
                 changes. Deploy the newest release on this node. To run the backfills anyway, \
                 restart it with --force-backfills"
            );
        }
        Ok(is_stale)
    }

    /// Returns `true` once the release or the build is stale, or `false` if the node stops.
    pub(super) async fn wait_until_stale(&self, unit: Unit) -> bool {
        while self.is_running() {
            match self.check(unit).await {
                Ok(true) => return true,
                Ok(false) => {}
                Err(error) => tracing::debug!(%error, "cannot read the list of releases yet"),
            }
            sleep(POLL_INTERVAL).await;
        }
        false
    }

    /// Waits until the others take this build for rolled back, because they could not reach this node.
    /// Returns `false` if the node stops.
    pub(super) async fn wait_until_rolled_back(&self) -> bool {
        loop {
            sleep(POLL_INTERVAL).await;
            if !self.is_running() {
                return false;
            }
            // `wait_until_stale` logs the error.
            if self.local_history().await.is_ok_and(|it| it.is_rolled_back(&self.identity())) {
                return true;
            }
        }
    }

    fn is_running(&self) -> bool {
        self.node.upgrade().is_some_and(|node| !node.is_stopping())
    }
}

/// The members of the cluster, by their IDs.
#[derive(Clone)]
pub(super) struct Members {
    pub(super) own_id: u64,
    all: BTreeSet<u64>,
    /// Those that do not respond, and so do not hold up a rollback.
    down: BTreeSet<u64>,
}

impl Members {
    pub(super) fn detect_rollback(&self, history: &mut History) {
        history.retain_members(&self.all);
        history.detect_rollback(&self.down);
    }
}

/// Fails if the node has been refused as stale.
pub(crate) fn check_admission(node: &NodeState) -> Result<(), NodeError> {
    if node.hosted.health.is_refused() {
        return Err(NodeError::new(NodeErrorKind::Application, anyhow!(STALE_REASON)));
    }
    Ok(())
}

/// Returns whether this node's copy of the store lists any release.
pub(super) fn has_history(raft: &RaftStore) -> bool {
    raft.unchecked_view().is_ok_and(|view| {
        view.get(RELEASES.as_str()).is_some() || view.get(BUILDS.as_str()).is_some()
    })
}

pub(super) async fn read_history(tx: &Transaction) -> Result<History> {
    let builds = tx.get(BUILDS).await.map_err(with_remedy)?.unwrap_or_default();
    let releases = tx.get(RELEASES).await.map_err(with_remedy)?.unwrap_or_default();
    Ok(to_history(builds, &releases))
}

pub(super) fn write_history(tx: &Transaction, stored: &History, new: &History) {
    if new != stored {
        tx.replace(BUILDS, &new.builds);
    }
}

fn to_history(builds: Vec<Build>, releases: &[ReleaseRecord]) -> History {
    History::new(builds, releases.iter().map(|record| record.version.as_str()))
}

fn stopped() -> Error {
    Error::new(Code::NoLeader, "the node is not running")
}
