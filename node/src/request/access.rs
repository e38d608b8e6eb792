//! Authentication and authorization of requests.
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

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use arc_swap::ArcSwap;
use hearth_raft::{KeyRange, Principal, Rejection};
use parking_lot::Mutex;
use prometheus::{IntCounter, IntCounterVec, IntGaugeVec, Opts, Registry};
use tokio::time::Instant;

use crate::request::admission::AdmissionGate;
use crate::request::buffers::Requester;
use crate::request::problem::{Code, Problem};
use crate::request::store_cell::StoreCell;
use crate::security::grant::{Grant, Role};
use crate::security::https::ClientCertIdentity;
use crate::security::tokens::{CertificateEntry, Token, TokenList, TokenRecord};

/// Idle streams and lock waits revalidate their credentials at this interval.
pub(crate) const REVALIDATION_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of invalid tokens from one address within [`FAILURES_PERIOD`] before it is rate
/// limited.
const FAILURES_MAX: u32 = 20;
const FAILURES_PERIOD: Duration = Duration::from_secs(60);
/// Maximum number of addresses tracked at once.
const ADDRESSES_MAX: usize = 10_000;
/// Maximum number of series of the token expiry metric.
const EXPIRING_TOKENS_MAX: usize = 32;

/// The detail of the 401 for a connection that has outlived its client certificate.
pub(crate) const CERTIFICATE_EXPIRED: &str = "the client certificate has expired. Renew it";

/// The token of a request, if it has one, or the reason why its credentials are ambiguous.
pub(crate) type PresentedToken<'a> = Result<Option<&'a str>, &'static str>;

/// The authenticated identity of a client.
#[derive(Debug, Clone)]
pub(crate) struct ClientIdentity {
    pub(crate) grant: Arc<Grant>,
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
    /// A client certificate, with its expiry time.
    Certificate(SystemTime),
}

impl ClientIdentity {
    fn new(grant: Arc<Grant>, credential: Credential) -> Self {
        let token_id =
            if let Credential::Replicated(id) = &credential { Some(id.clone()) } else { None };
        let principal = Principal {
            name: grant.name.clone(),
            token_id,
            restricted: !grant.prefixes.is_empty(),
        };
        Self { grant, principal: Arc::new(principal), credential }
    }
}

/// Authenticates and authorizes requests. Absent if authentication is disabled.
pub(crate) struct AccessControl {
    /// The tokens from the configuration.
    configured_tokens: Option<Arc<ArcSwap<TokenList>>>,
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
    pub(crate) fn new(
        configured_tokens: Option<Arc<ArcSwap<TokenList>>>,
        registry: &Registry,
    ) -> Result<Self, prometheus::Error> {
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
        Ok(Self { configured_tokens, failures: FailureLimiter::default(), denials, token_expiry })
    }

    /// Authenticates a request from `client` by its token or, if it has none, by `client_cert`: the
    /// result of verifying the connection's client certificate.
    ///
    /// # Errors
    /// Returns 401 if the credentials are missing or invalid, 429 after too many failures, and 503
    /// if the token needs a lookup through the leader and there is none.
    pub(crate) async fn authenticate(
        &self,
        token: PresentedToken<'_>,
        client_cert: &ClientCertIdentity,
        client: IpAddr,
        store: &StoreCell,
    ) -> Result<ClientIdentity, Problem> {
        let Some(token) = token.map_err(|detail| self.deny_credentials(detail))? else {
            return match client_cert {
                Some(Ok((_, expires_at))) if *expires_at <= SystemTime::now() => {
                    Err(self.deny(AuthFailure::Invalid, CERTIFICATE_EXPIRED))
                }
                Some(Ok((grant, _))) if self.is_revoked(grant) => Err(self
                    .deny(AuthFailure::Invalid, CredentialError::CertificateRevoked.to_string())),
                Some(Ok((grant, expires_at))) => {
                    Ok(ClientIdentity::new(Arc::clone(grant), Credential::Certificate(*expires_at)))
                }
                Some(Err(reason)) => Err(self
                    .deny(AuthFailure::Invalid, format!("invalid client certificate: {reason}"))),
                None => Err(self.deny(
                    AuthFailure::Missing,
                    "no credentials were provided. Send a token as Authorization: Bearer hearth_…",
                )),
            };
        };
        self.authenticate_token(token, client, store).await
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
            // All unauthenticated clients use a single share of the read budget.
            let view = store
                .linearizable_view(Requester { principal: Some(""), connection: None })
                .await?;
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
        identity: &ClientIdentity,
        store: Option<&AdmissionGate>,
    ) -> Result<(), CredentialError> {
        let result = match &identity.credential {
            Credential::Certificate(_) if self.is_revoked(&identity.grant) => {
                Err(CredentialError::CertificateRevoked)
            }
            Credential::Certificate(expires_at) if *expires_at > SystemTime::now() => Ok(()),
            Credential::Certificate(_) => Err(CredentialError::CertificateExpired),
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

    /// Checks that `identity` may access every key that starts with `prefix`. `field` names the
    /// request field that `prefix` came from.
    ///
    /// # Errors
    /// Returns 403, naming the field and the permitted prefixes.
    pub(crate) fn check_prefix(
        &self,
        identity: &ClientIdentity,
        field: &str,
        prefix: &str,
    ) -> Result<(), Problem> {
        match identity.grant.covers(prefix) {
            true => Ok(()),
            false => Err(self.deny_keys(&identity.grant, field)),
        }
    }

    /// Like [`AccessControl::check_prefix`], for a range, which must lie within one prefix.
    pub(crate) fn check_range(
        &self,
        identity: &ClientIdentity,
        field: &str,
        range: &KeyRange,
    ) -> Result<(), Problem> {
        match identity.grant.covers_range(range) {
            true => Ok(()),
            false => Err(self.deny_keys(&identity.grant, field)),
        }
    }

    /// Counts a request with invalid credentials, and returns its 401.
    pub(crate) fn deny_credentials(&self, detail: &'static str) -> Problem {
        self.deny(AuthFailure::Invalid, detail)
    }

    fn deny_keys(&self, grant: &Grant, field: &str) -> Problem {
        let prefixes = grant.prefixes.join(", ");
        let detail = format!(
            "{field}: access for {} is restricted to these prefixes: {prefixes}",
            grant.name
        );
        self.deny(AuthFailure::Forbidden, detail)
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

    fn is_revoked(&self, certificate: &Grant) -> bool {
        self.configured_tokens
            .as_ref()
            .is_some_and(|list| list.load().is_certificate_revoked(&certificate.name))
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
    #[error("{CERTIFICATE_EXPIRED}")]
    CertificateExpired,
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

/// Returns the address that identifies a client for rate limiting: an IPv4 address, or the /64
/// network of an IPv6 address, because hosts choose the last 64 bits themselves (RFC 4291, section
/// 2.5.1).
fn rate_limit_key(client: IpAddr) -> IpAddr {
    match client.to_canonical() {
        IpAddr::V6(address) => {
            Ipv6Addr::from_bits(address.to_bits() & !u128::from(u64::MAX)).into()
        }
        address @ IpAddr::V4(_) => address,
    }
}

/// Counts of invalid tokens per [`rate_limit_key`].
#[derive(Default)]
struct FailureLimiter {
    by_network: Mutex<HashMap<IpAddr, FailureWindow>>,
    /// The time of the last warning about invalid tokens.
    last_warning: Mutex<Option<Instant>>,
}

#[derive(Clone, Copy)]
struct FailureWindow {
    started: Instant,
    count: u32,
}

impl FailureLimiter {
    /// Returns how long `client` must wait, if it is rate limited.
    fn retry_after(&self, client: IpAddr, now: Instant) -> Option<Duration> {
        let windows = self.by_network.lock();
        let window = windows.get(&rate_limit_key(client))?;
        let remaining = FAILURES_PERIOD.saturating_sub(now - window.started);
        (window.count >= FAILURES_MAX && !remaining.is_zero()).then_some(remaining)
    }

    fn record(&self, client: IpAddr, now: Instant) {
        let client = rate_limit_key(client);
        let mut windows = self.by_network.lock();
        if windows.len() >= ADDRESSES_MAX {
            windows.retain(|_, window| now - window.started < FAILURES_PERIOD);
        }
        if windows.len() >= ADDRESSES_MAX && !windows.contains_key(&client) {
            // The table is full. Even this many addresses cannot realistically guess a token.
            return;
        }
        let new = FailureWindow { started: now, count: 0 };
        let window = windows.entry(client).or_insert(new);
        if now - window.started >= FAILURES_PERIOD {
            *window = new;
        }
        window.count += 1;
    }

    /// Returns whether a warning is due, and if so records that it is being logged.
    fn should_warn(&self) -> bool {
        let mut last_warning = self.last_warning.lock();
        let is_due = last_warning.is_none_or(|at| at.elapsed() >= FAILURES_PERIOD);
        if is_due {
            *last_warning = Some(Instant::now());
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_limits_repeated_failures() {
        let (failures, guesser, other) =
            (FailureLimiter::default(), [10, 0, 0, 1].into(), [10, 0, 0, 2].into());
        let now = Instant::now();
        for _ in 0..FAILURES_MAX {
            assert_eq!(failures.retry_after(guesser, now), None);
            failures.record(guesser, now);
        }
        assert_eq!(
            (failures.retry_after(guesser, now), failures.retry_after(other, now)),
            (Some(FAILURES_PERIOD), None)
        );
        let later = now + FAILURES_PERIOD;
        assert_eq!(failures.retry_after(guesser, later), None);
        failures.record(guesser, later);
        assert_eq!(failures.retry_after(guesser, later), None);
    }

    #[test]
    fn counts_ipv6_failures_per_network() {
        let failures = FailureLimiter::default();
        let now = Instant::now();
        let address = |text: &str| text.parse::<IpAddr>().unwrap();
        for number in 0..FAILURES_MAX {
            failures.record(address(&format!("2001:db8:0:1::{number:x}")), now);
        }
        assert_eq!(
            failures.retry_after(address("2001:db8:0:1:ffff::"), now),
            Some(FAILURES_PERIOD)
        );
        assert_eq!(failures.retry_after(address("2001:db8:0:2::1"), now), None);
        // Dual-stack sockets report IPv4 addresses in this mapped form.
        assert_eq!(rate_limit_key(address("::ffff:10.0.0.1")), address("10.0.0.1"));
    }

    #[test]
    fn limits_tracked_addresses() {
        let failures = FailureLimiter::default();
        for number in (0..u32::MAX).take(2 * ADDRESSES_MAX) {
            failures.record(std::net::Ipv4Addr::from(number).into(), Instant::now());
        }
        assert_eq!(failures.by_network.lock().len(), ADDRESSES_MAX);
    }
}
