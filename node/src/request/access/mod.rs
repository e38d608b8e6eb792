//! Authentication and authorization of requests.
//!
//! A client proves that it is a principal with a token, a password or a certificate. All three give
//! a [`ClientIdentity`], and the same checks apply to it in both APIs. Clients are anonymous only if
//! the configuration does not require credentials and the [`users`] are disabled.
//!
//! **Tokens** come from the node's configuration or from the replicated state. A replicated token
//! is looked up locally. Only an unknown ID causes a linearizable read, because the token may be
//! new. The local state may be missing a revocation, so this is only the first check (see
//! [`Caller`](crate::request::caller::Caller)).
//!
//! **Brute-force protection.** Invalid tokens are counted per address, or per network where a
//! single client controls an entire one. A client that has sent too many is told to wait, without a
//! linearizable read. Valid tokens are always accepted, so an attacker cannot lock out other
//! clients at the same address.

mod failures;
mod users;

use std::hash::RandomState;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use arc_swap::ArcSwap;
use hearth_raft::{KeyRange, Permission, Principal, Rejection};
use prometheus::{IntCounter, IntCounterVec, IntGaugeVec, Opts, Registry};
use tokio::time::Instant;

use crate::request::access::failures::{FAILURES_MAX, FailureLimiter, rate_limit_key};
use crate::request::admission::AdmissionGate;
use crate::request::buffers::Requester;
use crate::request::problem::{Code, Problem};
use crate::request::store_cell::StoreCell;
use crate::security::Security;
use crate::security::certificates::ClientCertificate;
use crate::security::grant::{Grant, Role, covers};
use crate::security::passwords::{LoginToken, PasswordHasher};
use crate::security::tokens::{CertificateEntry, Token, TokenList, TokenRecord};

/// All unauthenticated clients use a single share of each budget.
pub(crate) const UNAUTHENTICATED: Requester<'_> =
    Requester { principal: Some(""), connection: None };
/// Idle streams and lock waits revalidate their credentials at this interval.
pub(crate) const REVALIDATION_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of series of the token expiry metric.
const EXPIRING_TOKENS_MAX: usize = 32;

/// The secret that a request presents. Does not implement `Debug`, so that it cannot be logged.
pub(crate) enum Secret<'a> {
    Token(&'a str),
    Password { user: String, password: Vec<u8> },
}

/// The secret of a request, if it has one, or the reason why its credentials are malformed.
pub(crate) type PresentedSecret<'a> = Result<Option<Secret<'a>>, &'static str>;

/// The authenticated identity of a client.
#[derive(Debug, Clone)]
pub(crate) struct ClientIdentity {
    pub(crate) grant: Arc<Grant>,
    /// `None` if the role applies to all keys.
    pub(crate) permissions: Option<Arc<[Permission]>>,
    pub(crate) principal: Arc<Principal>,
    credential: Credential,
}

/// The credential that authenticated a client.
#[derive(Debug, Clone)]
enum Credential {
    /// A token from the configuration, with the hash of its secret.
    Configured { id: String, hash: String },
    /// A replicated token, by ID.
    Replicated(String),
    /// A client certificate.
    Certificate(Arc<ClientCertificate>),
    /// A password or login token.
    Password,
}

impl ClientIdentity {
    fn new(grant: Arc<Grant>, credential: Credential) -> Self {
        let token_id =
            if let Credential::Replicated(id) = &credential { Some(id.clone()) } else { None };
        Self::with(grant.permissions(), token_id, grant, credential)
    }

    fn with(
        permissions: Option<Vec<Permission>>,
        token_id: Option<String>,
        grant: Arc<Grant>,
        credential: Credential,
    ) -> Self {
        let principal = Arc::new(Principal {
            name: grant.name.clone(),
            token_id,
            restricted: permissions.is_some(),
        });
        Self { grant, permissions: permissions.map(Arc::from), principal, credential }
    }
}

/// Authenticates and authorizes requests.
pub(crate) struct AccessControl {
    /// Whether the configuration requires credentials. No request can change this.
    pub(crate) is_configured: bool,
    /// The setting `security.client_cert_auth`.
    client_cert_auth: bool,
    /// The tokens from the configuration.
    configured_tokens: Option<Arc<ArcSwap<TokenList>>>,
    pub(crate) passwords: PasswordHasher,
    /// Wrong passwords, by the hash of the user's name, so that one faulty client rarely locks out
    /// other users at its address.
    password_failures: ([FailureLimiter; 16], RandomState),
    failures: FailureLimiter,
    denials: [IntCounter; 4],
    token_expiry: IntGaugeVec,
}

/// The reason that a request was denied. Indexes [`AccessControl::denials`].
#[derive(Clone, Copy)]
enum AuthFailure {
    Missing,
    Invalid,
    RateLimited,
    Forbidden,
}

impl AccessControl {
    pub(crate) fn new(security: &Security, registry: &Registry) -> Result<Self, prometheus::Error> {
        let denials = IntCounterVec::new(
            Opts::new(
                "hearth_http_denied_total",
                "Number of denied requests by reason: missing (no credentials), wrong (unknown or \
                 expired credentials), too_many (rate limited after repeated failures) or \
                 forbidden (insufficient role or key prefix).",
            ),
            &["reason"],
        )?;
        registry.register(Box::new(denials.clone()))?;
        let denials = ["missing", "wrong", "too_many", "forbidden"]
            .map(|reason| denials.with_label_values(&[reason]));
        let token_expiry = IntGaugeVec::new(
            Opts::new(
                "hearth_token_expiry_timestamp_seconds",
                "Expiry time of each of the 32 valid tokens that expire next.",
            ),
            &["name"],
        )?;
        registry.register(Box::new(token_expiry.clone()))?;
        Ok(Self {
            is_configured: security.requires_client_auth(),
            client_cert_auth: security.files.client_cert_auth,
            configured_tokens: security.tokens.clone(),
            passwords: PasswordHasher::default(),
            password_failures: Default::default(),
            failures: FailureLimiter::default(),
            denials,
            token_expiry,
        })
    }

    /// Returns whether anonymous clients are refused, as far as this node knows.
    pub(crate) fn is_required(&self, store: Option<&AdmissionGate>) -> bool {
        self.is_configured || store.is_some_and(|store| store.accounts().is_enabled)
    }

    /// Authenticates a request from `client` by its secret or, if it has none, by `certificate`.
    ///
    /// # Errors
    /// Returns 401 if the credentials are missing or invalid, 403 for a certificate that names no
    /// user, 429 after too many failures, and 503 if a lookup needs the leader and there is none.
    pub(crate) async fn authenticate(
        &self,
        secret: PresentedSecret<'_>,
        certificate: Option<&Arc<ClientCertificate>>,
        client: IpAddr,
        store: &StoreCell,
    ) -> Result<ClientIdentity, Problem> {
        match secret.map_err(|detail| self.deny_credentials(detail))? {
            None => self.authenticate_certificate(certificate, store).await,
            Some(Secret::Password { user, password }) => {
                let store = store.wait_until_open().await?;
                Ok(Box::pin(self.log_in(&user, &password, certificate, client, store)).await?.0)
            }
            Some(Secret::Token(text)) => match LoginToken::parse(text) {
                Some(token) => Box::pin(self.resume_login(&token, certificate, store)).await,
                None => self.authenticate_token(text, client, store).await,
            },
        }
    }

    /// Authenticates `client` by the text of a token.
    ///
    /// # Errors
    /// See [`AccessControl::authenticate`].
    pub(crate) async fn authenticate_token(
        &self,
        token: &str,
        client: IpAddr,
        store: &StoreCell,
    ) -> Result<ClientIdentity, Problem> {
        let token = Token::parse(token.trim());
        let mut lookup = match &token {
            Some(token) => self.look_up_token(token, store.get()),
            None => TokenLookup::UnknownId,
        };
        match lookup {
            TokenLookup::Valid(identity) => return Ok(identity),
            // The secret was correct, so this does not count as a guess.
            TokenLookup::Expired => {
                return Err(self.deny(AuthFailure::Invalid, Rejection::TokenExpired.to_string()));
            }
            TokenLookup::WrongSecret | TokenLookup::UnknownId => {}
        }
        if let Some(wait) = self.failures.retry_after(client, Instant::now()) {
            let detail = format!(
                "{} sent more than {FAILURES_MAX} invalid tokens within a minute. Retry later \
                 with a valid token",
                rate_limit_key(client)
            );
            return Err(self.deny(AuthFailure::RateLimited, detail).with_retry_after(wait));
        }
        // The token may have just been created on another node.
        if let (TokenLookup::UnknownId, Some(token)) = (&lookup, token) {
            let store = store.wait_until_open().await?;
            let view = store.linearizable_view(UNAUTHENTICATED).await?;
            lookup = look_up_replicated(&token, &view, store.clock_ms(&view));
            if let TokenLookup::Valid(identity) = lookup {
                return Ok(identity);
            }
        }
        self.failures.record(client, Instant::now());
        if self.failures.should_warn() {
            tracing::warn!(%client, "received invalid tokens (logged at most once per minute)");
        }
        let reason = match lookup {
            TokenLookup::Expired => "the token has expired",
            _ => "the token is invalid or was revoked",
        };
        Err(self.deny(AuthFailure::Invalid, reason))
    }

    /// Checks that the credentials of `identity` are still valid, as far as this node knows.
    pub(crate) fn revalidate(
        &self,
        identity: Option<&ClientIdentity>,
        store: Option<&AdmissionGate>,
    ) -> Result<(), CredentialError> {
        let Some(identity) = identity else {
            return if self.is_required(store) { Err(CredentialError::Missing) } else { Ok(()) };
        };
        let result = match &identity.credential {
            Credential::Certificate(subject) => {
                self.stated_role(subject).and_then(|stated| match stated {
                    Some(role) if role >= identity.grant.role => Ok(()),
                    Some(_) => Err(Rejection::AccessChanged.into()),
                    None => self.revalidate_user(identity, store),
                })
            }
            Credential::Password => self.revalidate_user(identity, store),
            Credential::Configured { id, hash } => {
                let configured = self.configured_tokens.as_ref().map(|list| list.load());
                match configured.as_ref().and_then(|list| list.tokens.get(id)) {
                    Some(listed) if listed.has_expired() => Err(Rejection::TokenExpired.into()),
                    Some(listed)
                        if listed.record.hash() == hash
                            && listed.record.grant == *identity.grant =>
                    {
                        Ok(())
                    }
                    _ => Err(Rejection::TokenRevoked.into()),
                }
            }
            Credential::Replicated(id) => match store {
                Some(store) => {
                    store.unchecked_view().check_token(id, store.now_ms()).map_err(Into::into)
                }
                None => Err(Rejection::TokenRevoked.into()),
            },
        };
        result.inspect_err(|_| self.denials[AuthFailure::Invalid as usize].inc())
    }

    /// Checks that `identity` has at least `role`.
    ///
    /// # Errors
    /// Returns 403, naming the required and the actual role.
    pub(crate) fn check_role(&self, identity: &ClientIdentity, role: Role) -> Result<(), Problem> {
        let Grant { name, role: actual, .. } = &*identity.grant;
        if *actual >= role {
            return Ok(());
        }
        let detail =
            format!("this request requires the role {role}, but {name} has the role {actual}");
        Err(self.deny(AuthFailure::Forbidden, detail))
    }

    /// Checks that `identity` has `access`, which is `Read` or `Write`, to every key in `range`.
    /// `field` names the request field that `range` came from.
    ///
    /// # Errors
    /// Returns 403, naming the field.
    pub(crate) fn check_range(
        &self,
        identity: &ClientIdentity,
        access: Role,
        field: &str,
        range: &KeyRange,
    ) -> Result<(), Problem> {
        if identity.permissions.as_ref().is_none_or(|granted| covers(granted, access, range)) {
            return Ok(());
        }
        let Grant { name, prefixes, .. } = &*identity.grant;
        let detail = match prefixes.join(", ").as_str() {
            "" => format!("{field}: no role of {name} permits it to {access} these keys"),
            list => format!("{field}: access for {name} is restricted to these prefixes: {list}"),
        };
        Err(self.deny(AuthFailure::Forbidden, detail))
    }

    /// Counts a request with invalid credentials, and returns its 401.
    pub(crate) fn deny_credentials(&self, detail: &'static str) -> Problem {
        self.deny(AuthFailure::Invalid, detail)
    }

    /// Returns the ID, grant and remaining lifetime of each configured token.
    pub(crate) fn configured_tokens(&self) -> Vec<(String, Grant, Option<Duration>)> {
        let Some(list) = self.configured_tokens.as_ref().map(|list| list.load_full()) else {
            return Vec::new();
        };
        let remaining = |expires_at: SystemTime| {
            expires_at.duration_since(SystemTime::now()).unwrap_or_default()
        };
        let tokens = list.tokens.iter().map(|(id, listed)| {
            (id.clone(), listed.record.grant.clone(), listed.expires_at.map(remaining))
        });
        tokens.collect()
    }

    /// Returns the client certificates that the token file lists and does not revoke.
    pub(crate) fn certificates(&self) -> Vec<CertificateEntry> {
        let Some(list) = self.configured_tokens.as_ref().map(|list| list.load()) else {
            return Vec::new();
        };
        list.certificates
            .iter()
            .filter(|entry| !list.is_certificate_revoked(&entry.name))
            .cloned()
            .collect()
    }

    /// Updates the expiry metric with the valid tokens that expire next.
    pub(crate) fn update_expiry_metric(&self, store: &AdmissionGate) {
        let view = store.unchecked_view();
        let (clock_ms, now) = (store.clock_ms(&view), SystemTime::now());
        let replicated = view.tokens().filter_map(|token| {
            Some((
                Duration::from_millis(token.expires_at_ms?.checked_sub(clock_ms)?),
                token.name.to_owned(),
            ))
        });
        let configured = self
            .configured_tokens()
            .into_iter()
            .filter_map(|(_, grant, remaining)| Some((remaining?, grant.name)));
        let mut expiring: Vec<_> =
            replicated.chain(configured).filter(|(remaining, _)| !remaining.is_zero()).collect();
        expiring.sort_unstable();
        let now = now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        self.token_expiry.reset();
        for (remaining, name) in expiring.iter().take(EXPIRING_TOKENS_MAX) {
            let seconds =
                i64::try_from(now.saturating_add(*remaining).as_secs()).unwrap_or(i64::MAX);
            self.token_expiry.with_label_values(&[name]).set(seconds);
        }
    }

    fn look_up_token(&self, token: &Token, store: Option<&AdmissionGate>) -> TokenLookup {
        let configured = self.configured_tokens.as_ref().map(|list| list.load());
        if let Some(listed) = configured.as_ref().and_then(|list| list.tokens.get(&token.id)) {
            return match (listed.record.verify(token), listed.has_expired()) {
                (true, false) => {
                    let credential = Credential::Configured {
                        id: token.id.clone(),
                        hash: listed.record.hash().to_owned(),
                    };
                    TokenLookup::Valid(ClientIdentity::new(
                        Arc::new(listed.record.grant.clone()),
                        credential,
                    ))
                }
                (true, true) => TokenLookup::Expired,
                (false, _) => TokenLookup::WrongSecret,
            };
        }
        store.map_or(TokenLookup::UnknownId, |store| {
            let view = store.unchecked_view();
            look_up_replicated(token, &view, store.clock_ms(&view))
        })
    }

    fn deny(
        &self,
        failure: AuthFailure,
        detail: impl Into<std::borrow::Cow<'static, str>>,
    ) -> Problem {
        self.denials[failure as usize].inc();
        let code = match failure {
            AuthFailure::Missing | AuthFailure::Invalid => Code::Unauthenticated,
            AuthFailure::RateLimited => Code::TooManyAttempts,
            AuthFailure::Forbidden => Code::Forbidden,
        };
        Problem::new(code, detail)
    }
}

/// The reason that credentials became invalid during a request.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CredentialError {
    #[error(transparent)]
    Token(#[from] Rejection),
    #[error("authentication was enabled. Send credentials")]
    Missing,
    #[error("{0}")]
    Certificate(&'static str),
    #[error("the client certificate was revoked. Request a new one from an administrator")]
    CertificateRevoked,
}

/// The result of looking up a token.
enum TokenLookup {
    Valid(ClientIdentity),
    Expired,
    /// The ID exists, but the secret does not match.
    WrongSecret,
    UnknownId,
}

fn look_up_replicated(token: &Token, view: &hearth_raft::State, clock_ms: u64) -> TokenLookup {
    let Some(stored) = view.token(&token.id) else {
        return TokenLookup::UnknownId;
    };
    let record: TokenRecord = match serde_json::from_slice(stored.data) {
        Ok(record) => record,
        Err(error) => {
            tracing::error!(
                id = token.id, %error,
                "failed to decode a stored token, which was written by a later release"
            );
            return TokenLookup::WrongSecret;
        }
    };
    match record.verify(token) {
        false => TokenLookup::WrongSecret,
        true if stored.has_expired(clock_ms) => TokenLookup::Expired,
        true => TokenLookup::Valid(ClientIdentity::new(
            Arc::new(record.grant),
            Credential::Replicated(token.id.clone()),
        )),
    }
}
