//! `hearth migrate etcd`

use std::cell::Cell;
use std::convert::Infallible;
use std::path::PathBuf;

use futures_util::future::join_all;
use hearth_client::client::{Call, Client};
use hearth_client::cluster::ClusterStatus;
use hearth_client::endpoint::Endpoint;
use hearth_client::error::Error;
use hearth_client::options::{Options, User};
use hearth_client::tls::{Identity, Tls};
use hearth_client::unstable::RequestKind;
use hearthdb_etcd_api::proto::Accounts;
use serde::Serialize;
use tokio::signal::unix::{SignalKind, signal};

use super::accounts::{self, Policy};
use super::connection::{Connection, Settings};
use super::copy::{Migration, check, count_keys, quote};
use super::follow::follow;
use super::leases::Leases;
use super::progress::Progress;
use crate::support::confirm::confirm;
use crate::support::credentials::{PasswordSources, Sensitive, warn_if_unencrypted};
use crate::support::failure::Failure;
use crate::support::output::{Format, Output};
use crate::support::text::{format_count, format_size};

/// Conventional exit code of a process terminated by Ctrl-C.
const EXIT_INTERRUPTED: u8 = 130;
/// The environment variable with the password of `--from-user`.
const PASSWORD_VARIABLE: &str = "HEARTH_FROM_PASSWORD";
/// Maximum number of attempts to find the source unchanged at the end.
const FINAL_ROUNDS_MAX: usize = 20;

/// Copies the keys, leases and users of a running etcd cluster, and verifies the copy.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example: hearth migrate etcd --from 10.0.0.1:2379,10.0.0.2:2379 --follow

Keys keep their revisions, versions and leases, and new revisions continue above etcd's. etcd is \
only read. Its history is not copied, and the import discards this cluster's \
history. The nodes need --etcd-listen, and the caller needs the admin role.

The users and roles are copied before any key. If this cluster refuses the caller, the command \
logs in to it with --from-user or --from-cert.

To cut over with --follow, stop etcd's writers and press Ctrl-C or send SIGTERM. The command then \
catches up and verifies the copy. A second signal aborts it. The exit code is 0 only if this \
cluster has every change that etcd had acknowledged by the end.

With -o json: {\"keys\",\"bytes\",\"leases\",\"users\",\"copied_revision\",\"source_revision\",\
\"target_revision\"}.")]
pub struct Etcd {
    /// etcd's client endpoints, each host:port or https://host:port
    #[arg(long, required = true, value_delimiter = ',', value_name = "HOST:PORT,…")]
    pub from: Vec<Endpoint>,
    /// After the copy, keep importing etcd's changes until Ctrl-C or SIGTERM
    #[arg(long)]
    pub follow: bool,
    /// Let a watch resume after etcd's last revision. Safe only if no client uses this cluster
    /// before the command ends
    #[arg(long)]
    pub keep_watches: bool,
    /// Allow a cluster that already has keys or leases, and make it equal to etcd. Deletes the keys
    /// and closes the sessions that etcd does not have
    #[arg(long)]
    pub overwrite: bool,
    /// Skip the confirmation prompt of --overwrite
    #[arg(long)]
    pub yes: bool,
    /// Endpoints of this cluster's etcd API [default: the ones that the nodes advertise]
    #[arg(long, value_delimiter = ',', value_name = "HOST:PORT,…")]
    pub to: Vec<Endpoint>,
    /// PEM file with the CA certificate used to verify etcd's https:// endpoints [default: the
    /// system's trusted CAs]
    #[arg(long, value_name = "FILE")]
    pub from_cacert: Option<PathBuf>,
    /// Do not verify etcd's certificate. Anyone on the network path can then read and alter the data
    #[arg(long, conflicts_with = "from_cacert")]
    pub from_insecure_skip_tls_verify: bool,
    /// Do not copy the users and roles, which requires etcd's root role and room for a snapshot in
    /// TMPDIR
    #[arg(long)]
    pub skip_users: bool,
    /// Copy the keys even if this cluster would serve them to clients that etcd refuses
    #[arg(long)]
    pub allow_open_target: bool,
    /// PEM file with a client certificate for etcd
    #[arg(long, value_name = "FILE", requires = "from_key")]
    pub from_cert: Option<PathBuf>,
    /// PEM file with the private key of the client certificate for etcd
    #[arg(long, value_name = "FILE", requires = "from_cert")]
    pub from_key: Option<PathBuf>,
    /// etcd user that can read all keys. The password is taken from --from-password-file or
    /// HEARTH_FROM_PASSWORD, or else prompted for
    #[arg(long, value_name = "NAME")]
    from_user: Option<Sensitive>,
    /// File containing the password of the etcd user
    #[arg(long, value_name = "FILE", requires = "from_user")]
    pub from_password_file: Option<PathBuf>,
}

/// The result of a migration.
#[derive(Serialize)]
struct MigrateOutput {
    keys: u64,
    /// Total size of the keys and values.
    bytes: u64,
    leases: usize,
    users: usize,
    /// The revision of the source that was verified.
    copied_revision: i64,
    /// The revision of the source at the end. The changes after `copied_revision` are deletions.
    source_revision: i64,
    target_revision: i64,
}

impl Etcd {
    /// Runs the migration and prints a summary.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let source = self.source(client, output)?;
        let target = self.target(client, &source.logins[0]).await?;
        for Settings { endpoints, logins, .. } in [&source, &target] {
            if let Some(login) = logins.iter().rfind(|login| login.has_secret()) {
                warn_if_unencrypted(endpoints, login, output);
            }
        }
        let endpoints = if self.to.is_empty() {
            target.endpoints.iter().map(Endpoint::to_string).collect::<Vec<_>>().join(",")
        } else {
            // --to may be the admin listener.
            "this cluster's etcd API".to_owned()
        };
        let (source, target) = (Connection::open(source).await?, Connection::open(target).await?);
        if source.is_same_cluster(&target) {
            return Err(Failure::Usage(
                "the source and the target are the same cluster: pass etcd's endpoints to --from"
                    .to_owned(),
            ));
        }
        let read_limits =
            async |it: &hearthdb_etcd_api::Client| it.check_import(Accounts::default()).await;
        let limits = target.call("migrate to", read_limits).await?;
        let leases = Leases::load(&source, &target).await?;
        leases.check(limits.leases_max).await?;
        let has_users = !self.skip_users && accounts::count(&source).await? > 0;
        let replaced = if has_users { accounts::count(&target).await? } else { 0 };
        self.confirm_overwrite(count_keys(&target).await?, leases.count(), replaced)?;

        let progress = Progress::new(output);
        let layout = check(&source, &limits, &progress).await?;
        let Self { skip_users, overwrite, allow_open_target, .. } = self;
        let options = accounts::PolicyOptions { skip_users, overwrite, allow_open_target };
        let policy = Policy::establish(options, &source, &target, &progress).await?;
        target.call("log in with the copied users to", read_limits).await?;
        let migration = Migration {
            source: &source,
            target: &target,
            leases,
            policy,
            layout,
            limits,
            last_put: Cell::default(),
            target_revision: Cell::new(target.revision().await?),
            progress: &progress,
        };
        let cut_over = Cell::new(false);
        let summary = tokio::select! {
            // The signal handlers are installed before the first key or lease changes.
            biased;
            Err(failure) = self.handle_signals(&cut_over, &progress) => Err(failure),
            Err(failure) = migration.leases.keep_alive() => Err(failure),
            summary = self.migrate(&migration, &cut_over) => summary,
        };
        drop(progress);
        let summary = summary.map_err(|failure| note_incomplete(failure, output))?;
        summary.print(&endpoints, output)
    }

    async fn migrate(
        &self,
        migration: &Migration<'_, '_, '_>,
        cut_over: &Cell<bool>,
    ) -> Result<MigrateOutput, Failure> {
        let Migration { source, leases, progress, .. } = migration;
        progress.start("creating leases", None);
        leases.synchronize_all().await?;
        let mut revision = source.revision().await?;
        progress.note(&format!(
            "copying revision {revision} of the source; the import discards the target's history"
        ));
        migration.copy(revision).await?;
        if self.follow {
            progress.note("following the source. To cut over, stop its writers and press Ctrl-C");
            revision = follow(migration, revision, cut_over).await?;
        }
        leases.renew_all().await?;
        if leases.take_keys_lost() {
            progress.note("a lease expired in the target or changed in the source: copying again");
            migration.copy(revision).await?;
        }
        let totals = migration.verify(revision).await?;
        let users = migration.policy.finish(progress).await?;
        let (source_revision, target_revision) =
            finish(migration, revision, self.keep_watches).await?;
        if leases.take_keys_lost() {
            return Err(Failure::Failed(
                "a lease expired in the target during the verification, because it could not be \
                 renewed in time. Check the cluster with `hearth status`"
                    .to_owned(),
            ));
        }
        Ok(MigrateOutput {
            keys: totals.keys,
            bytes: totals.bytes,
            leases: leases.count(),
            users,
            copied_revision: revision,
            source_revision,
            target_revision,
        })
    }

    /// With `--follow`, sets `cut_over` at the first signal. Fails at any other signal.
    async fn handle_signals(
        &self,
        cut_over: &Cell<bool>,
        progress: &Progress<'_, '_>,
    ) -> Result<Infallible, Failure> {
        let listen = |kind| {
            signal(kind).map_err(|error| Failure::Failed(format!("cannot handle signals: {error}")))
        };
        let mut interrupt = listen(SignalKind::interrupt())?;
        let mut terminate = listen(SignalKind::terminate())?;
        loop {
            tokio::select! {
                _ = interrupt.recv() => {}
                _ = terminate.recv() => {}
            }
            if !self.follow || cut_over.replace(true) {
                return Err(Failure::Exit(EXIT_INTERRUPTED));
            }
            progress.note("cutting over: catching up and verifying. Press Ctrl-C again to abort");
        }
    }

    fn confirm_overwrite(&self, keys: u64, leases: usize, users: usize) -> Result<(), Failure> {
        if (keys, leases, users) == (0, 0, 0) || (self.overwrite && self.yes) {
            return Ok(());
        }
        let users = if users > 0 { format!(", users and roles: {users}") } else { String::new() };
        let contents = format!("the target is not empty (keys: {keys}, leases: {leases}{users})");
        if !self.overwrite {
            return Err(Failure::Failed(format!(
                "{contents}. To replace its contents with the source's, pass --overwrite"
            )));
        }
        confirm(&format!(
            "Warning: {contents}. Replace its contents with the source's and discard its history?"
        ))
    }

    fn source(&self, client: &Client, output: &mut Output<'_>) -> Result<Settings, Failure> {
        let identity = self.from_cert.clone().zip(self.from_key.clone());
        let tls = Tls {
            ca: self.from_cacert.clone(),
            identity: identity.map(|(cert, key)| Identity { cert, key }),
        };
        if tls != Tls::default() && !self.from.iter().any(Endpoint::is_tls) {
            return Err(Failure::Usage(
                "--from-cacert and --from-cert require https:// endpoints in --from".to_owned(),
            ));
        }
        Ok(Settings {
            side: "source",
            endpoints: self.from.clone(),
            verifies_server: !self.from_insecure_skip_tls_verify,
            logins: vec![Options { tls, user: self.source_user(output)?, ..Options::default() }],
            timeout: client.options().request_timeout,
        })
    }

    fn source_user(&self, output: &mut Output<'_>) -> Result<Option<User>, Failure> {
        let Some(user) = &self.from_user else { return Ok(None) };
        let remedy = &format!("Pass --from-password-file, or set {PASSWORD_VARIABLE}");
        if let (_, Some(_)) = user.split_user()? {
            output
                .note(&format!("the password in --from-user is visible to other users. {remedy}"));
        }
        let file = self.from_password_file.as_deref();
        let variable = Sensitive::from_variable(PASSWORD_VARIABLE).filter(|_| file.is_none());
        let sources = PasswordSources { variable, file, prompt: "Password for etcd: ", remedy };
        sources.complete(user, output).map(Some)
    }

    /// The target accepts the credentials of the `source` once it has the users, which an
    /// interrupted migration may have installed already.
    async fn target(&self, client: &Client, source: &Options) -> Result<Settings, Failure> {
        let own = client.options();
        let mut logins = vec![own.clone()];
        let mut inherited = Options { token: None, user: source.user.clone(), ..own.clone() };
        if source.user.is_some() {
            logins.push(inherited.clone());
        }
        if source.tls.identity.is_some() && client.endpoints().chain(&self.to).any(Endpoint::is_tls)
        {
            inherited.tls.identity.clone_from(&source.tls.identity);
            logins.push(inherited);
        }
        let mut endpoints = Ok(self.to.clone());
        if self.to.is_empty() {
            for login in &logins {
                let client = Client::new(client.endpoints().cloned().collect(), login.clone())?;
                endpoints = discover(&client).await;
                match &endpoints {
                    Err(Failure::Client(Error::Api(it))) if matches!(it.status, 401 | 403) => {}
                    _ => break,
                }
            }
        }
        let (endpoints, timeout) = (endpoints?, own.request_timeout);
        Ok(Settings { side: "target", endpoints, verifies_server: true, logins, timeout })
    }
}

/// Imports the deletions after the verified `revision`, because leases keep expiring, until the
/// source has no other change. Returns the final revisions of the source and the target.
async fn finish(
    migration: &Migration<'_, '_, '_>,
    mut revision: i64,
    keep_watches: bool,
) -> Result<(i64, i64), Failure> {
    let mut evidence = "its keys or leases keep changing".to_owned();
    migration.last_put.take();
    for _ in 0..FINAL_ROUNDS_MAX {
        migration.leases.renew_all().await?;
        let target_revision = migration.raise_revision(revision, keep_watches).await?;
        if migration.leases.synchronize().await? && migration.source.revision().await? == revision {
            return Ok((revision, target_revision));
        }
        revision = follow(migration, revision, &Cell::new(true)).await?;
        if let Some(key) = migration.last_put.take() {
            evidence = format!("{} was written after the copy", quote(&key));
            break;
        }
    }
    Err(Failure::Failed(format!(
        "the source is still in use: {evidence}. Stop its writers, then repeat the migration with \
         --overwrite"
    )))
}

/// Returns the etcd endpoints that the cluster's reachable nodes advertise.
async fn discover(client: &Client) -> Result<Vec<Endpoint>, Failure> {
    let first = client.cluster().await?;
    let call = Call::get(RequestKind::Read, "/v1/cluster");
    let responses = join_all(client.endpoints().map(|node| client.send_to(node, &call))).await;
    // The other nodes serve only for failover, so one that is down is not an error.
    let others = responses
        .into_iter()
        .flat_map(|response| response.and_then(|response| response.json::<ClusterStatus>()));
    let mut endpoints = Vec::new();
    for url in [first].into_iter().chain(others).filter_map(|node| node.etcd_url) {
        let endpoint = url.parse().map_err(|error| {
            Failure::Failed(format!(
                "a node advertises the invalid etcd URL {url:?}: {error}. Pass --to HOST:PORT"
            ))
        })?;
        if !endpoints.contains(&endpoint) {
            endpoints.push(endpoint);
        }
    }
    if endpoints.is_empty() {
        return Err(Failure::Failed(
            "the target does not serve the etcd API. Restart its nodes with --etcd-listen ADDRESS, \
             or a `dev` cluster with --etcd-base-port PORT"
                .to_owned(),
        ));
    }
    Ok(endpoints)
}

/// Reports, after the cause, that a failed migration has changed the target.
fn note_incomplete(mut failure: Failure, output: &mut Output<'_>) -> Failure {
    const REMEDY: &str = "repeat the migration with --overwrite";
    if let Failure::Failed(cause) | Failure::Compacted(cause) = &mut failure {
        *cause = if cause.ends_with(REMEDY) {
            format!("{cause}. Until then, the target is incomplete")
        } else {
            format!("{cause}. The target is incomplete: {REMEDY}")
        };
    } else {
        output.note(&format!("the target is incomplete: {REMEDY}"));
    }
    failure
}

impl MigrateOutput {
    fn print(&self, endpoints: &str, output: &mut Output<'_>) -> Result<(), Failure> {
        let copied = self.copied_revision;
        match output.format {
            Format::Json => output.json(self)?,
            Format::Table => {
                let (keys, size) = (format_count(self.keys, "key"), format_size(self.bytes));
                let leases = format_count(self.leases as u64, "lease");
                output.line(&format!(
                    "copied and verified {keys} ({size}) and {leases} at revision {copied}; \
                     the target is at revision {}",
                    self.target_revision
                ))?;
            }
        }
        output.flush()?;
        if self.users > 0 {
            output
                .note(&format!("copied {} and the roles", format_count(self.users as u64, "user")));
        }
        output.note(&format!(
            "next, point etcd's clients at {endpoints}. Leases now expire unless clients renew them"
        ));
        Ok(())
    }
}
