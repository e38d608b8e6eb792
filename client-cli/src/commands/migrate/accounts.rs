//! Keeps the target as protected as the source.
//!
//! [`Policy::synchronize`] runs between reading keys and importing them, so the target never has a
//! key that is newer than its users and roles. Only a snapshot has the password hashes. It is read
//! again whenever the source's [`Version`] changes.
//!
//! Known limitation: etcd 3.4 does not reveal a change of password, which may therefore arrive only
//! with [`Policy::finish`].

use std::cell::{Cell, RefCell};
use std::io::{self, Write};
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use hearthdb_etcd_api::proto::{
    Accounts, EmptyRequest, NameRequest, Permission, PermissionsResponse, RoleRequest,
    RolesResponse,
};
use hearthdb_etcd_api::snapshot::SnapshotReader;
use hearthdb_etcd_api::{Client, Code, Status, path};

use super::connection::{Audience, Connection, RequestError};
use super::progress::Progress;
use crate::support::failure::Failure;

const ACTION: &str = "read the users of";
/// Maximum number of users or roles that are looked up concurrently.
const CONCURRENCY_MAX: usize = 64;
const LOOKUP_PAUSE: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// Changes when the source's users or roles do.
#[derive(PartialEq)]
enum Version {
    Revision {
        is_enabled: bool,
        revision: u64,
    },
    /// etcd 3.4 does not report a revision.
    Listing {
        is_enabled: bool,
        users: Vec<(String, Vec<String>)>,
        roles: Vec<(String, Vec<Permission>)>,
    },
}

/// The flags of the same names.
pub(super) struct PolicyOptions {
    pub(super) skip_users: bool,
    pub(super) overwrite: bool,
    pub(super) allow_open_target: bool,
}

/// The protection of the target. No borrow is held across an await.
pub(super) struct Policy<'a> {
    options: PolicyOptions,
    source: &'a Connection,
    target: &'a Connection,
    /// The target's audience before the migration.
    audience: Audience,
    /// The version of the source that the target has.
    version: RefCell<Option<Version>>,
    /// The number of users that were installed last.
    installed: Cell<Option<usize>>,
    /// Whether the installed users are enabled.
    is_enabled: Cell<bool>,
}

impl<'a> Policy<'a> {
    /// Installs the source's users and roles, and fails if the target would still serve more
    /// clients than the source.
    pub(super) async fn establish(
        options: PolicyOptions,
        source: &'a Connection,
        target: &'a Connection,
        progress: &Progress<'_, '_>,
    ) -> Result<Self, Failure> {
        // etcd refuses a client without a certificate in the handshake, whereas Hearth responds.
        let allowed = source.audience().await?.unwrap_or(Audience::Certified);
        let audience = target.audience().await?.unwrap_or(Audience::Anyone);
        let needs_users = audience > allowed && !options.allow_open_target;
        if needs_users && allowed == Audience::Certified {
            return Err(open_target());
        }
        let (version, installed, is_enabled) = Default::default();
        let policy = Self { options, source, target, audience, version, installed, is_enabled };
        policy.synchronize(progress).await?;
        if needs_users && !policy.is_enabled.get() {
            return Err(open_target());
        }
        Ok(policy)
    }

    /// Installs the source's users and roles if they have changed.
    pub(super) async fn synchronize(&self, progress: &Progress<'_, '_>) -> Result<(), Failure> {
        if self.options.skip_users {
            let is_open = self.audience > Audience::Authorized && !self.options.allow_open_target;
            if is_open && self.source.checks_roles().await? {
                return Err(open_target());
            }
            return Ok(());
        }
        let version = Some(self.read_version().await?);
        if *self.version.borrow() == version {
            return Ok(());
        }
        // A source that never had users leaves those of the target alone.
        if self.installed.get().is_some() || count(self.source).await? > 0 {
            progress.note("copying the users and roles from a snapshot of the source");
            self.install(read(self.source).await?).await?;
        }
        self.version.replace(version);
        Ok(())
    }

    /// Returns the pause that limits the load of synchronizing with etcd 3.4, in which each lookup of
    /// a user or role is a Raft proposal.
    pub(super) fn pause(&self) -> Duration {
        let Some(Version::Listing { users, roles, .. }) = &*self.version.borrow() else {
            return Duration::ZERO;
        };
        PAUSE_MAX.min(LOOKUP_PAUSE.mul_f64((users.len() + roles.len()) as f64))
    }

    /// Synchronizes for the last time, and returns the number of users that were copied.
    pub(super) async fn finish(&self, progress: &Progress<'_, '_>) -> Result<usize, Failure> {
        self.version.borrow_mut().take_if(|version| matches!(version, Version::Listing { .. }));
        self.synchronize(progress).await?;
        Ok(self.installed.get().unwrap_or(0))
    }

    async fn install(&self, accounts: Accounts) -> Result<(), Failure> {
        let target = self.target;
        let refuse = |message: &str| Err(Failure::Failed(message.to_owned()));
        let status = target.call(ACTION, async |it| it.auth_status(EmptyRequest {}).await).await?;
        if status.enabled && !accounts.enabled {
            // Any client of the source could have created its root user.
            return refuse(
                "the source's users are disabled, but would take effect in the target. Run \
                 `etcdctl auth enable` on the source, or pass --skip-users to keep the target's",
            );
        }
        if self.installed.get().is_none() && !self.options.overwrite && count(target).await? > 0 {
            return refuse("the source now has users, which would replace those of the target");
        }
        if accounts.enabled && !target.has_credentials() {
            return refuse(
                "the source's users would lock this command out of the target. Pass --user with a \
                 user that has the root role, or give the target TLS and security.client_ca",
            );
        }
        let import = async |client: &Client| client.import_accounts(accounts.clone()).await;
        target.call("import the users into", import).await?;
        self.installed.set(Some(accounts.users.len()));
        self.is_enabled.set(accounts.enabled);
        Ok(())
    }

    async fn read_version(&self) -> Result<Version, RequestError> {
        let source = self.source;
        match source.call(ACTION, async |it| it.auth_status(EmptyRequest {}).await).await {
            Ok(now) => {
                Ok(Version::Revision { is_enabled: now.enabled, revision: now.auth_revision })
            }
            Err(error) if error.status.code() == Code::Unimplemented => {
                // Once the users are enabled, etcd logs each probe as a failed login.
                let is_enabled = self.is_enabled.get() || source.checks_roles().await?;
                let users = source.call(ACTION, list_users).await?;
                let roles = source.call(ACTION, list_roles).await?;
                Ok(Version::Listing { is_enabled, users, roles })
            }
            Err(error) => Err(error),
        }
    }
}

fn open_target() -> Failure {
    Failure::Failed(
        "the target would serve the keys to clients that the source refuses. Protect it with \
         users, security.tokens or, if the source has no users, security.client_cert_auth. To copy \
         the keys anyway, pass --allow-open-target"
            .to_owned(),
    )
}

/// Returns the number of users and roles in a cluster.
pub(super) async fn count(connection: &Connection) -> Result<usize, RequestError> {
    let request = async |client: &Client| {
        let users = client.user_list(EmptyRequest {}).await?.users;
        Ok(users.len() + client.role_list(EmptyRequest {}).await?.roles.len())
    };
    connection.call(ACTION, request).await
}

async fn list_users(client: &Client) -> Result<Vec<(String, Vec<String>)>, Status> {
    let get = async |name| {
        let user: RolesResponse = client.unary(path::USER_GET, NameRequest { name }).await?;
        Ok(user.roles)
    };
    look_up(client.user_list(EmptyRequest {}).await?.users, get).await
}

async fn list_roles(client: &Client) -> Result<Vec<(String, Vec<Permission>)>, Status> {
    let get = async |role| {
        let role: PermissionsResponse = client.unary(path::ROLE_GET, RoleRequest { role }).await?;
        Ok(role.perm)
    };
    look_up(client.role_list(EmptyRequest {}).await?.roles, get).await
}

async fn look_up<T>(
    names: Vec<String>,
    get: impl AsyncFn(String) -> Result<Vec<T>, Status>,
) -> Result<Vec<(String, Vec<T>)>, Status> {
    let entry = async |name: String| match get(name.clone()).await {
        // It was deleted after it was listed.
        Err(status) if status.message().ends_with("not found") => Ok((name, Vec::new())),
        result => Ok((name, result?)),
    };
    stream::iter(names).map(entry).buffered(CONCURRENCY_MAX).try_collect().await
}

async fn read(source: &Connection) -> Result<Accounts, Failure> {
    let failed = |error: io::Error| {
        Failure::Failed(format!("cannot {ACTION} the source from a snapshot in TMPDIR: {error}"))
    };
    // It has no name, so it disappears even if the process is killed.
    let mut file = tempfile::tempfile().map_err(failed)?;
    let mut pieces = source.call(ACTION, async |client| client.snapshot().await).await?;
    while let Some(piece) =
        source.timed(pieces.message()).await.map_err(|it| source.error(ACTION, it))?
    {
        file.write_all(&piece.blob).map_err(failed)?;
    }
    // Signals and lease renewals are handled on this thread.
    let opened = tokio::task::spawn_blocking(|| SnapshotReader::open(file, false)).await;
    Ok(opened.map_err(io::Error::from).flatten().map_err(failed)?.state.accounts)
}
