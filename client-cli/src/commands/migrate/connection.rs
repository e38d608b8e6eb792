//! A connection to the etcd API of the source or the target, with failover and retries.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use hearth_client::endpoint::Endpoint;
use hearth_client::options::Options;
use hearth_client::tls::Tls;
use hearthdb_etcd_api::proto::{AuthenticateRequest, RangeRequest, ResponseHeader};
use hearthdb_etcd_api::{Client, Code, Status};
use rustls::ClientConfig;
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};

use crate::support::credentials::log_in;
use crate::support::failure::Failure;

/// A request that keeps failing is retried for this long.
pub(super) const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// Pause before a retry.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// The lowest key. As the end of a range, it means that the range has no end.
pub(super) const ZERO_KEY: Bytes = Bytes::from_static(b"\0");

/// The clients that a cluster serves, from the fewest to the most.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Audience {
    /// Only principals that have a role.
    Authorized,
    /// Every client with a certificate from the cluster's CA.
    Certified,
    Anyone,
}

/// The settings for connecting to one cluster.
#[derive(Clone)]
pub(super) struct Settings {
    /// "source" or "target".
    pub(super) side: &'static str,
    /// Not empty.
    pub(super) endpoints: Vec<Endpoint>,
    pub(super) verifies_server: bool,
    /// The credentials and TLS settings to try on each connection, in order. Not empty.
    pub(super) logins: Vec<Options>,
    /// Timeout for one attempt.
    pub(super) timeout: Duration,
}

impl Settings {
    fn tls_config(&self, tls: &Tls) -> Result<Option<Arc<ClientConfig>>, Failure> {
        if !self.endpoints.iter().any(Endpoint::is_tls) {
            return Ok(None);
        }
        let connector =
            if self.verifies_server { tls.connector() } else { tls.unverified_connector() };
        Ok(Some(Arc::clone(connector?.config())))
    }
}

/// A connection to one endpoint of a cluster at a time.
pub(super) struct Connection {
    settings: Settings,
    /// The TLS configuration of each login.
    tls: Vec<Option<Arc<ClientConfig>>>,
    /// Every endpoint must report this ID.
    cluster_id: Option<u64>,
    /// Locked while connecting, so that concurrent requests share the new connection.
    current: Mutex<Current>,
}

#[derive(Default)]
struct Current {
    /// Number of failovers so far. Selects the endpoint.
    failovers: usize,
    client: Option<Client>,
}

/// A request that failed permanently.
#[derive(Debug, thiserror::Error)]
#[error("cannot {action} the {side}: {}", status.message())]
pub(super) struct RequestError {
    action: String,
    side: &'static str,
    pub(super) status: Status,
}

impl From<RequestError> for Failure {
    fn from(error: RequestError) -> Self {
        let is_wrong_password = error.status.message().contains("authentication failed");
        let remedy = match (is_denied(&error.status), error.side) {
            (_, "source") if is_wrong_password => ". Check --from-user and its password",
            (_, "target") if error.status.code() == Code::Unimplemented => {
                ". The target must be Hearth 0.3 or later: check --from and --to. To go back to \
                 etcd, restore the result of `etcdctl snapshot save`"
            }
            (_, "target") if error.status.message().contains("admin_listen") => {
                ". Pass the address in http.admin_listen to --endpoints and --to"
            }
            (false, _) => "",
            (true, "source") if error.action.contains("users") => {
                ". Authenticate as a user with the root role, with --from-user or --from-cert, or \
                 pass --skip-users"
            }
            (true, "source") => {
                ". Authenticate as a user that can read all keys, with --from-user or --from-cert"
            }
            (true, _) if error.action.contains("copied users") => {
                ". They are in effect now, and no key was copied. Repeat this as root, with --user \
                 or --cert, and --overwrite. A certificate needs security.client_ca on the target"
            }
            (true, _) => {
                ". Authenticate as root with --user or --cert, or pass an admin --token-file"
            }
        };
        Self::Failed(format!("{error}{remedy}"))
    }
}

impl Connection {
    /// Connects to the first endpoint that responds. Tries each endpoint once.
    pub(super) async fn open(settings: Settings) -> Result<Self, Failure> {
        let tls = settings.logins.iter().map(|login| settings.tls_config(&login.tls));
        let tls = tls.collect::<Result<_, _>>()?;
        let mut connection = Self { settings, tls, cluster_id: None, current: Mutex::default() };
        let mut reasons = Vec::new();
        for (failovers, endpoint) in connection.settings.endpoints.iter().enumerate() {
            match connection.timed(connection.connect(endpoint)).await {
                Ok((client, cluster_id)) => {
                    let client = Some(client);
                    connection.cluster_id = Some(cluster_id);
                    connection.current = Mutex::new(Current { failovers, client });
                    return Ok(connection);
                }
                Err(status) if connection.is_transient(&status) => {
                    let (prefix, message) = (format!("{endpoint}: "), status.message());
                    let reason = message.strip_prefix(&prefix).unwrap_or(message);
                    reasons.push(format!("{endpoint} ({reason})"));
                }
                Err(status) => return Err(connection.error("connect to", status).into()),
            }
        }
        let side = connection.settings.side;
        let reasons = reasons.join(", ");
        let options = match side {
            "source" if reasons.contains("invalid peer certificate") => {
                "--from-cacert, or pass --from-insecure-skip-tls-verify"
            }
            "source" => "--from, --from-cacert and --from-cert",
            _ => "the addresses and the TLS options",
        };
        Err(Failure::Failed(format!(
            "no endpoint of the {side} is reachable: {reasons}. Check {options}"
        )))
    }

    /// Returns a separate connection to the same cluster, which connects on first use.
    pub(super) fn separate(&self) -> Self {
        Self {
            settings: self.settings.clone(),
            tls: self.tls.clone(),
            cluster_id: self.cluster_id,
            current: Mutex::default(),
        }
    }

    pub(super) fn is_same_cluster(&self, other: &Self) -> bool {
        self.cluster_id == other.cluster_id
    }

    pub(super) fn has_credentials(&self) -> bool {
        self.has_certificate() || self.settings.logins.iter().any(Options::has_secret)
    }

    fn has_certificate(&self) -> bool {
        self.settings.endpoints.iter().any(Endpoint::is_tls)
            && self.settings.logins.iter().any(|login| login.tls.identity.is_some())
    }

    /// Returns whether the cluster checks roles. Unlike `AuthStatus`, a login without a name needs
    /// no permission and works with etcd 3.4.
    pub(super) async fn checks_roles(&self) -> Result<bool, RequestError> {
        let probe =
            async |client: &Client| match client.authenticate(AuthenticateRequest::default()).await
            {
                Err(status) if status.message().ends_with("is not enabled") => Ok(false),
                Err(status) if !is_denied(&status) => Err(status),
                _ => Ok(true),
            };
        self.call("check the authentication of", probe).await
    }

    /// Returns the cluster's audience, or `None` if a client without a certificate gets no response.
    pub(super) async fn audience(&self) -> Result<Option<Audience>, Failure> {
        if self.checks_roles().await? {
            return Ok(Some(Audience::Authorized));
        }
        if !self.has_certificate() {
            return Ok(Some(Audience::Anyone));
        }
        let Settings { logins, endpoints, .. } = &self.settings;
        let tls = self.settings.tls_config(&Tls { identity: None, ..logins[0].tls.clone() })?;
        let mut audience = None;
        for endpoint in endpoints {
            match self.timed(connect_as(endpoint, tls.clone(), &Options::default())).await {
                Ok(_) => return Ok(Some(Audience::Anyone)),
                Err(status) if is_denied(&status) => audience = Some(Audience::Certified),
                Err(_) => {}
            }
        }
        Ok(audience)
    }

    /// Returns the cluster's current revision, from a linearizable read.
    pub(super) async fn revision(&self) -> Result<i64, RequestError> {
        let header = self.call("read the revision of", read_header).await?;
        Ok(header.revision)
    }

    /// Runs the idempotent `request`, and retries it on the next endpoint after a transient
    /// failure. `action` completes the error message "cannot … the source".
    pub(super) async fn call<T>(
        &self,
        action: &str,
        request: impl AsyncFn(&Client) -> Result<T, Status>,
    ) -> Result<T, RequestError> {
        let (mut first_failure, mut was_denied) = (None, false);
        loop {
            let (failovers, client) = self.client().await;
            let result = match client {
                Ok(client) => self.timed(request(&client)).await,
                Err(status) => Err(status),
            };
            let status = match result {
                Ok(response) => return Ok(response),
                Err(status) => status,
            };
            let failing_for = first_failure.get_or_insert_with(Instant::now).elapsed();
            // The users may have been enabled or replaced since this connection logged in.
            let is_first_denial = is_denied(&status) && !was_denied;
            was_denied |= is_first_denial;
            if !(is_first_denial || self.is_transient(&status)) || failing_for >= RETRY_TIMEOUT {
                return Err(self.error(action, status));
            }
            let mut current = self.current.lock().await;
            // A concurrent request may have failed over already.
            if current.failovers == failovers {
                current.failovers += 1;
                current.client = None;
            }
            drop(current);
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Returns whether a request that failed with `status` can succeed on a new connection.
    pub(super) fn is_transient(&self, status: &Status) -> bool {
        let has_password = self.settings.logins.iter().any(|login| login.user.is_some());
        match status.code() {
            // tonic reports a broken connection with any of these codes.
            Code::Unavailable | Code::Unknown | Code::Cancelled | Code::Internal => true,
            Code::DeadlineExceeded => true,
            Code::ResourceExhausted => status.message().contains("too many requests"),
            Code::Unauthenticated => has_password,
            Code::InvalidArgument => has_password && status.message().contains("auth store is old"),
            _ => false,
        }
    }

    pub(super) fn error(&self, action: &str, status: Status) -> RequestError {
        RequestError { action: action.to_owned(), side: self.settings.side, status }
    }

    /// Returns the number of failovers and the current client. Connects if there is none.
    async fn client(&self) -> (usize, Result<Client, Status>) {
        let mut current = self.current.lock().await;
        if let Some(client) = &current.client {
            return (current.failovers, Ok(client.clone()));
        }
        let (endpoints, failovers) = (&self.settings.endpoints, current.failovers);
        let endpoint = &endpoints[failovers % endpoints.len()];
        let connected = self.timed(self.connect(endpoint)).await;
        let client = connected.map(|(client, _)| client);
        match &client {
            Ok(client) => current.client = Some(client.clone()),
            // Requests that wait for the lock must not try the same endpoint.
            Err(_) => current.failovers += 1,
        }
        (failovers, client)
    }

    /// Connects with the first login that is not denied. Returns the client and the cluster ID.
    async fn connect(&self, endpoint: &Endpoint) -> Result<(Client, u64), Status> {
        let mut result = Err(Status::unauthenticated("no credentials"));
        for (login, tls) in self.settings.logins.iter().zip(&self.tls) {
            if result.as_ref().is_err_and(is_denied) {
                result = connect_as(endpoint, tls.clone(), login).await;
            }
        }
        let (client, cluster_id) = result?;
        if self.cluster_id.is_some_and(|first| first != cluster_id) {
            return Err(Status::failed_precondition(format!(
                "{endpoint} belongs to another cluster than the other endpoints. Remove it"
            )));
        }
        Ok((client, cluster_id))
    }

    /// Applies the timeout of one attempt.
    pub(super) async fn timed<T>(
        &self,
        attempt: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let limit = self.settings.timeout;
        timeout(limit, attempt).await.unwrap_or_else(|_| {
            let limit = humantime::format_duration(limit);
            let message = format!("no response within the --timeout of {limit}");
            Err(Status::deadline_exceeded(message))
        })
    }
}

fn is_denied(status: &Status) -> bool {
    matches!(status.code(), Code::PermissionDenied | Code::Unauthenticated)
        || status.message().ends_with("user name is empty")
        || status.message().contains("authentication failed")
}

async fn connect_as(
    endpoint: &Endpoint,
    tls: Option<Arc<ClientConfig>>,
    login: &Options,
) -> Result<(Client, u64), Status> {
    let client = Client::connect(&endpoint.to_string(), tls.filter(|_| endpoint.is_tls())).await?;
    // With `hasleader`, a partitioned member ends its watches instead of falling silent.
    let client = log_in(client.with_metadata("hasleader", "true")?, login).await?;
    let cluster_id = read_header(&client).await?.cluster_id;
    Ok((client, cluster_id))
}

/// Returns the header of a linearizable read.
async fn read_header(client: &Client) -> Result<ResponseHeader, Status> {
    let request = RangeRequest { key: ZERO_KEY, count_only: true, ..RangeRequest::default() };
    let header = client.range(request).await?.header;
    header.ok_or_else(|| Status::data_loss("the response has no header"))
}

/// Returns the failure for a source that has compacted `revision`.
pub(super) fn compacted(revision: i64) -> Failure {
    Failure::Compacted(format!(
        "the source compacted revision {revision} while the migration needed it. Suspend \
         compaction (etcd's --auto-compaction-retention, kube-apiserver's \
         --etcd-compaction-interval), then repeat the migration with --overwrite"
    ))
}
