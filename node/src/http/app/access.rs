//! Who a request comes from, and whether that one may ask for it.
//!
//! **Tokens** come from the node's configuration or from the replicated state. A replicated token is looked up
//! locally; only an unknown ID causes a linearizable read, because the token may be new. The local state may
//! lack a revocation, so this is only the first check: see [`Caller`](crate::http::request::caller::Caller).
//!
//! **Guessing.** Wrong tokens are counted by address, or by network where one client has a whole one. Who has sent too many is told to wait before anything is looked up;
//! right ones always count, so that nobody can lock out others behind the same address.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime};

use arc_swap::ArcSwap;
use axum::http::HeaderMap;
use axum::http::header::AUTHORIZATION;
use hearth_raft::{Principal, Rejection};
use prometheus::{IntCounter, IntCounterVec, IntGaugeVec, Opts, Registry};
use tokio::time::Instant;

use crate::http::app::admission::Gate;
use crate::http::app::opening::Opening;
use crate::http::problem::{Code, Problem};
use crate::security::grant::{Grant, Role};
use crate::security::https::Certified;
use crate::security::tokens::{CertificateEntry, Kept, Token, TokenList};

/// Idle streams and lock waits revalidate their credentials at this interval.
pub(crate) const REVALIDATION_INTERVAL: Duration = Duration::from_secs(1);
/// Wrong tokens of one address within [`FAILURES_PERIOD`], beyond which it has to wait.
const FAILURES_MAX: u32 = 20;
const FAILURES_PERIOD: Duration = Duration::from_secs(60);
/// Addresses that are counted at once.
const ADDRESSES_MAX: usize = 10_000;
/// Maximum number of series of the token expiry metric.
const EXPIRING_TOKENS_MAX: usize = 32;

/// Who asks.
#[derive(Debug, Clone)]
pub(crate) struct Holder {
    pub(crate) grant: Arc<Grant>,
    pub(crate) principal: Arc<Principal>,
    proof: Proof,
}

/// What says so.
#[derive(Debug, Clone)]
enum Proof {
    /// A token from the configuration, with the hash of its secret.
    Configured { id: String, hash: String },
    /// A replicated token, by ID.
    Replicated(String),
    /// A certificate, until it ends.
    Certificate(SystemTime),
}

impl Holder {
    fn new(grant: Arc<Grant>, proof: Proof) -> Self {
        let token_id = if let Proof::Replicated(id) = &proof { Some(id.clone()) } else { None };
        let principal =
            Principal { name: grant.name.clone(), token_id, restricted: !grant.prefixes.is_empty() };
        Self { grant, principal: Arc::new(principal), proof }
    }
}

/// Checks who asks; not there when everybody may do everything.
pub(crate) struct Access {
    /// Tokens of the configuration.
    configured: Option<Arc<ArcSwap<TokenList>>>,
    failures: Failures,
    refused: [IntCounter; 4],
    token_expiry: IntGaugeVec,
}

/// Why a request was refused, in the order of [`Access::refused`].
#[derive(Clone, Copy)]
enum Why {
    Missing,
    Wrong,
    TooMany,
    Forbidden,
}

impl Access {
    pub(crate) fn new(
        configured: Option<Arc<ArcSwap<TokenList>>>,
        registry: &Registry,
    ) -> Result<Self, prometheus::Error> {
        let refused = IntCounterVec::new(
            Opts::new(
                "hearth_http_denied_total",
                "Requests of those who may not: missing, no credentials; wrong, unknown or expired ones; too_many, after many wrong ones; forbidden, a role or key that theirs are not for.",
            ),
            &["reason"],
        )?;
        registry.register(Box::new(refused.clone()))?;
        let refused =
            ["missing", "wrong", "too_many", "forbidden"].map(|reason| refused.with_label_values(&[reason]));
        let token_expiry = IntGaugeVec::new(
            Opts::new(
                "hearth_token_expiry_timestamp_seconds",
                "Expiry time of each of the 32 valid tokens that expire next.",
            ),
            &["name"],
        )?;
        registry.register(Box::new(token_expiry.clone()))?;
        Ok(Self { configured, failures: Failures::default(), refused, token_expiry })
    }

    /// Who sent a request with these `headers`, from `client`; `certified` is what its connection has shown.
    ///
    /// # Errors
    /// 401 when it does not say who, or says it wrongly; 429 after many of those; 503 when only the leader could tell.
    pub(crate) async fn holder(
        &self,
        headers: &HeaderMap,
        certified: &Certified,
        client: IpAddr,
        store: &Opening,
    ) -> Result<Holder, Problem> {
        if headers.get_all(AUTHORIZATION).iter().nth(1).is_some() {
            // Whoever passes requests on may have looked at another one than this node.
            return Err(self.denied(Why::Wrong, "Authorization: more than one"));
        }
        let Some(given) = headers.get(AUTHORIZATION) else {
            return match certified {
                Some(Ok((_, ends_at))) if *ends_at <= SystemTime::now() => {
                    Err(self.denied(Why::Wrong, "the client's certificate has ended"))
                }
                Some(Ok((grant, _))) if self.is_revoked(grant) => {
                    Err(self.denied(Why::Wrong, CredentialError::CertificateRevoked.to_string()))
                }
                Some(Ok((grant, ends_at))) => {
                    Ok(Holder::new(Arc::clone(grant), Proof::Certificate(*ends_at)))
                }
                Some(Err(reason)) => {
                    Err(self.denied(Why::Wrong, format!("the client's certificate: {reason}")))
                }
                None => Err(self.denied(Why::Missing, "a token is needed: Authorization: Bearer hearth_…")),
            };
        };
        let given = given.to_str().ok().and_then(|given| given.split_once(' '));
        let token = given.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"));
        let token = token.and_then(|(_, token)| Token::parse(token.trim()));
        let mut found = match &token {
            Some(token) => self.look_up(token, store.get()),
            None => Found::Nothing,
        };
        match found {
            Found::Holder(holder) => return Ok(holder),
            // The secret was right, so this is not a guess.
            Found::Expired => return Err(self.denied(Why::Wrong, Rejection::TokenExpired.to_string())),
            Found::Wrong | Found::Nothing => {}
        }
        if let Some(wait) = self.failures.wait(client, Instant::now()) {
            self.refused[Why::TooMany as usize].inc();
            let detail =
                format!("{} has sent more than {FAILURES_MAX} wrong tokens within a minute", network(client));
            return Err(Problem::new(Code::TooManyAttempts, detail).after(wait));
        }
        // It may have been made on another node a moment ago.
        if let (Found::Nothing, Some(token)) = (&found, token) {
            let store = store.opened().await?;
            // All unauthenticated clients have one share of the read budget.
            let view = store.linearizable_view(Some("")).await?;
            found = of_cluster(&token, &view, store.clock_ms(&view));
            if let Found::Holder(holder) = found {
                return Ok(holder);
            }
        }
        self.failures.note(client, Instant::now());
        if self.failures.is_to_be_told() {
            tracing::warn!(%client, "wrong tokens are sent; this is said once a minute");
        }
        let reason = match found {
            Found::Expired => "the token has expired",
            _ => "the token is not known here: it is wrong, or was revoked",
        };
        Err(self.denied(Why::Wrong, reason))
    }

    /// Checks that the credentials of `holder` are still valid, as far as this node knows.
    pub(crate) fn revalidate(&self, holder: &Holder, store: Option<&Gate>) -> Result<(), CredentialError> {
        let checked = match &holder.proof {
            Proof::Certificate(_) if self.is_revoked(&holder.grant) => {
                Err(CredentialError::CertificateRevoked)
            }
            Proof::Certificate(ends_at) if *ends_at > SystemTime::now() => Ok(()),
            Proof::Certificate(_) => Err(CredentialError::CertificateExpired),
            Proof::Configured { id, hash } => {
                let configured = self.configured.as_ref().map(|list| list.load());
                match configured.as_ref().and_then(|list| list.tokens.get(id)) {
                    Some(listed) if listed.has_expired() => Err(Rejection::TokenExpired.into()),
                    Some(listed) if listed.kept.hash() == hash && listed.kept.grant == *holder.grant => {
                        Ok(())
                    }
                    _ => Err(Rejection::TokenRevoked.into()),
                }
            }
            Proof::Replicated(id) => match store {
                Some(store) => store.own_view().check_token(id, store.now_ms()).map_err(Into::into),
                None => Err(Rejection::TokenRevoked.into()),
            },
        };
        checked.inspect_err(|_| self.refused[Why::Wrong as usize].inc())
    }

    /// Whether `holder` has `role`.
    ///
    /// # Errors
    /// 403, naming both.
    pub(crate) fn check_role(&self, holder: &Holder, role: Role) -> Result<(), Problem> {
        let Grant { name, role: has, .. } = &*holder.grant;
        match *has >= role {
            true => Ok(()),
            false => {
                self.refused[Why::Forbidden as usize].inc();
                Err(Problem::new(
                    Code::Forbidden,
                    format!("this needs the role {role}, and {name} has {has}"),
                ))
            }
        }
    }

    /// Whether everything that begins with `start` is for `holder`; `field` is what that was given as.
    ///
    /// # Errors
    /// 403, naming the field and what the holder may.
    pub(crate) fn check_start(&self, holder: &Holder, field: &str, start: &str) -> Result<(), Problem> {
        let grant = &holder.grant;
        if grant.covers(start) {
            return Ok(());
        }
        self.refused[Why::Forbidden as usize].inc();
        let prefixes = grant.prefixes.join(", ");
        let detail = format!("{field}: {} may only use what begins with {prefixes}", grant.name);
        Err(Problem::new(Code::Forbidden, detail))
    }

    /// The ids and grants of the tokens of the configuration, with the time left to each.
    pub(crate) fn configured(&self) -> Vec<(String, Grant, Option<Duration>)> {
        let Some(list) = self.configured.as_ref().map(|list| list.load_full()) else { return Vec::new() };
        let left = |at: SystemTime| at.duration_since(SystemTime::now()).unwrap_or_default();
        let all = list
            .tokens
            .iter()
            .map(|(id, listed)| (id.clone(), listed.kept.grant.clone(), listed.expires_at.map(left)));
        all.collect()
    }

    /// Returns the client certificates that the token file lists and does not revoke.
    pub(crate) fn certificates(&self) -> Vec<CertificateEntry> {
        let Some(list) = self.configured.as_ref().map(|list| list.load()) else { return Vec::new() };
        list.certificates.iter().filter(|entry| !list.revokes(&entry.name)).cloned().collect()
    }

    /// Updates the expiry metric with the valid tokens that expire next.
    pub(crate) fn observe(&self, store: &Gate) {
        let view = store.own_view();
        let (clock_ms, now) = (store.clock_ms(&view), SystemTime::now());
        let replicated = view.tokens().filter_map(|token| {
            Some((Duration::from_millis(token.expires_at_ms?.checked_sub(clock_ms)?), token.name.to_owned()))
        });
        let configured =
            self.configured().into_iter().filter_map(|(_, grant, left)| Some((left?, grant.name)));
        let mut expiring: Vec<_> = replicated.chain(configured).filter(|(left, _)| !left.is_zero()).collect();
        expiring.sort_unstable();
        let now = now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        self.token_expiry.reset();
        for (left, name) in expiring.iter().take(EXPIRING_TOKENS_MAX) {
            let seconds = i64::try_from(now.saturating_add(*left).as_secs()).unwrap_or(i64::MAX);
            self.token_expiry.with_label_values(&[name]).set(seconds);
        }
    }

    fn is_revoked(&self, certificate: &Grant) -> bool {
        self.configured.as_ref().is_some_and(|list| list.load().revokes(&certificate.name))
    }

    fn look_up(&self, token: &Token, store: Option<&Gate>) -> Found {
        let configured = self.configured.as_ref().map(|list| list.load());
        if let Some(listed) = configured.as_ref().and_then(|list| list.tokens.get(&token.id)) {
            return match (listed.kept.is_of(token), listed.has_expired()) {
                (true, false) => {
                    let proof =
                        Proof::Configured { id: token.id.clone(), hash: listed.kept.hash().to_owned() };
                    Found::Holder(Holder::new(Arc::new(listed.kept.grant.clone()), proof))
                }
                (true, true) => Found::Expired,
                (false, _) => Found::Wrong,
            };
        }
        store.map_or(Found::Nothing, |store| {
            let view = store.own_view();
            of_cluster(token, &view, store.clock_ms(&view))
        })
    }

    fn denied(&self, why: Why, detail: impl Into<std::borrow::Cow<'static, str>>) -> Problem {
        self.refused[why as usize].inc();
        Problem::unauthenticated(detail)
    }
}

/// The reason why credentials became invalid during a request.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CredentialError {
    #[error(transparent)]
    Token(#[from] Rejection),
    #[error("the client certificate has expired. Renew it")]
    CertificateExpired,
    #[error("the client certificate was revoked. Request a new one from an administrator")]
    CertificateRevoked,
}

/// What there is for a token.
enum Found {
    Holder(Holder),
    Expired,
    /// Another secret than that of its id.
    Wrong,
    /// No such id.
    Nothing,
}

fn of_cluster(token: &Token, view: &hearth_raft::State, clock_ms: u64) -> Found {
    let Some(stored) = view.token(&token.id) else { return Found::Nothing };
    let kept: Kept = match serde_json::from_slice(stored.data) {
        Ok(kept) => kept,
        Err(error) => {
            tracing::error!(id = token.id, %error, "what is kept of a token cannot be read: a later release wrote it");
            return Found::Wrong;
        }
    };
    match kept.is_of(token) {
        false => Found::Wrong,
        true if stored.has_expired(clock_ms) => Found::Expired,
        true => Found::Holder(Holder::new(Arc::new(kept.grant), Proof::Replicated(token.id.clone()))),
    }
}

/// What is counted as one client: an IPv4 address, or the network of an IPv6 address, whose last 64 bits everybody chooses
/// for themselves (RFC 4291, section 2.5.1).
fn network(client: IpAddr) -> IpAddr {
    match client.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & !u128::from(u64::MAX)).into(),
        address @ IpAddr::V4(_) => address,
    }
}

/// Wrong tokens by [`network`].
#[derive(Default)]
struct Failures {
    by_network: Mutex<HashMap<IpAddr, Failed>>,
    /// When it was said last that there are any.
    told: Mutex<Option<Instant>>,
}

struct Failed {
    since: Instant,
    count: u32,
}

impl Failures {
    /// How long `client` has to wait, if it has to.
    fn wait(&self, client: IpAddr, now: Instant) -> Option<Duration> {
        self.with(|failed| {
            let Failed { since, count } = failed.get(&network(client))?;
            let left = FAILURES_PERIOD.checked_sub(now - *since).filter(|left| !left.is_zero())?;
            (*count >= FAILURES_MAX).then_some(left)
        })
    }

    fn note(&self, client: IpAddr, now: Instant) {
        let client = network(client);
        self.with(|failed| {
            if failed.len() >= ADDRESSES_MAX {
                failed.retain(|_, failed| now - failed.since < FAILURES_PERIOD);
            }
            if failed.len() >= ADDRESSES_MAX && !failed.contains_key(&client) {
                // So many at once guess no better for it.
                return;
            }
            let entry = failed.entry(client).or_insert(Failed { since: now, count: 0 });
            if now - entry.since >= FAILURES_PERIOD {
                *entry = Failed { since: now, count: 0 };
            }
            entry.count += 1;
        });
    }

    /// Whether it was not said for a while; it is now.
    fn is_to_be_told(&self) -> bool {
        let mut told = self.told.lock().unwrap_or_else(PoisonError::into_inner);
        let is_due = told.is_none_or(|at| at.elapsed() >= FAILURES_PERIOD);
        if is_due {
            *told = Some(Instant::now());
        }
        is_due
    }

    fn with<T>(&self, f: impl FnOnce(&mut HashMap<IpAddr, Failed>) -> T) -> T {
        // Map operations do not panic half-way.
        f(&mut self.by_network.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_guesses_has_to_wait() {
        let (failures, guesser, other) = (Failures::default(), [10, 0, 0, 1].into(), [10, 0, 0, 2].into());
        let now = Instant::now();
        for _ in 0..FAILURES_MAX {
            assert_eq!(failures.wait(guesser, now), None);
            failures.note(guesser, now);
        }
        assert_eq!((failures.wait(guesser, now), failures.wait(other, now)), (Some(FAILURES_PERIOD), None));
        let later = now + FAILURES_PERIOD;
        assert_eq!(failures.wait(guesser, later), None);
        failures.note(guesser, later);
        assert_eq!(failures.wait(guesser, later), None);
    }

    #[test]
    fn another_address_of_the_same_network_does_not_help() {
        let failures = Failures::default();
        let now = Instant::now();
        let address = |text: &str| text.parse::<IpAddr>().unwrap();
        for number in 0..FAILURES_MAX {
            failures.note(address(&format!("2001:db8:0:1::{number:x}")), now);
        }
        assert_eq!(failures.wait(address("2001:db8:0:1:ffff::"), now), Some(FAILURES_PERIOD));
        assert_eq!(failures.wait(address("2001:db8:0:2::1"), now), None);
        // Sockets for both families say IPv4 addresses so.
        assert_eq!(network(address("::ffff:10.0.0.1")), address("10.0.0.1"));
    }

    #[test]
    fn the_table_is_bounded() {
        let failures = Failures::default();
        for number in (0..u32::MAX).take(2 * ADDRESSES_MAX) {
            failures.note(std::net::Ipv4Addr::from(number).into(), Instant::now());
        }
        assert_eq!(failures.with(|failed| failed.len()), ADDRESSES_MAX);
    }
}
