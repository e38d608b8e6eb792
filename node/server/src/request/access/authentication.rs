//! Finds the principal that a request's credentials name, and admits the request.

use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use hearthdb_state::command::context::WriteContext;
use hearthdb_state::command::op::Op;
use hearthdb_state::command::principal::{Principal, Submitter};
use hearthdb_state::command::reply::Rejection;
use hearthdb_state::state::policy::{Action, Policy};
use parking_lot::Mutex;
use subtle::ConstantTimeEq;

use crate::request::access::authorization::Authorization;
use crate::request::access::{Credential, Identity, UNAUTHENTICATED, unauthenticated};
use crate::request::node_state::NodeState;
use crate::request::problem::{Code, Problem};
use crate::request::record::RequestRecord;
use crate::security::certificates::ClientCertificate;
use crate::security::passwords::{LoginKey, LoginToken};
use crate::security::tokens::{Token, TokenRecord};

const INVALID_TOKEN: &str = "the token is invalid or was revoked";
const UNKNOWN_POLICY: &str = "Until this node has confirmed the access policy with a leader, it \
    accepts only the credentials in security.tokens";

/// The secret that a request presents. Does not implement `Debug`, so that it cannot be logged.
#[derive(Clone, Copy)]
pub enum Secret<'a> {
    None,
    /// An API token or a login token.
    Token(&'a str),
    /// `USER:PASSWORD` in Base64 (RFC 7617).
    Basic(&'a str),
    /// Credentials that cannot be valid, and the reason.
    Malformed(&'static str),
}

fn decode_basic(text: &str) -> Option<(String, String)> {
    let pair = String::from_utf8(BASE64.decode(text).ok()?).ok()?;
    pair.split_once(':').map(|(name, password)| (name.to_owned(), password.to_owned()))
}

/// The last valid secrets of a connection, which need not be hashed for every request.
#[derive(Default)]
pub struct SecretCache {
    token: Mutex<Option<(String, Arc<Identity>)>>,
    password: Mutex<Option<(String, Arc<Identity>)>>,
}

/// The sender of a request that is not authenticated yet.
pub struct Claimant<'a> {
    pub node: &'a NodeState,
    pub certificate: Option<&'a Arc<ClientCertificate>>,
    pub record: &'a RequestRecord<'a>,
}

impl Claimant<'_> {
    /// Authenticates the client by `secret` or else by its certificate, and checks `action`.
    ///
    /// # Errors
    /// 401, 403, 429 after too many wrong secrets, or 503 if this node cannot learn the policy.
    pub async fn admit(
        &self,
        secret: Secret<'_>,
        action: Action,
        cache: &SecretCache,
    ) -> Result<Authorization, Problem> {
        let cached = match secret {
            _ if action == Action::Public => {
                return Ok(Authorization::new(self.without_secret(None), action));
            }
            Secret::Token(text) => Some((text, &cache.token)),
            Secret::Basic(text) => Some((text, &cache.password)),
            Secret::None | Secret::Malformed(_) => None,
        };
        let known = match cached {
            // In constant time, because a proxy sends the requests of many clients on a connection.
            Some((text, slot)) => slot.lock().as_ref().and_then(|(last, identity)| {
                let is_same = bool::from(last.as_bytes().ct_eq(text.as_bytes()));
                is_same.then(|| Arc::clone(identity))
            }),
            None => matches!(secret, Secret::None).then(|| self.without_secret(self.certificate)),
        };
        let is_limited = |identity: &Identity| {
            let claim = (identity.principal.name(), self.record.address);
            matches!(secret, Secret::Basic(_)) && self.node.access.failures.is_limited(claim)
        };
        if let Some(identity) = known.filter(|it| self.is_policy_known() && !is_limited(it))
            && let Ok(authorization) = self.authorize(identity, action)
        {
            return Ok(authorization);
        }
        let (authorization, is_by_secret) = Box::pin(self.verify(secret, action)).await?;
        if let Some((text, slot)) = cached.filter(|_| is_by_secret) {
            *slot.lock() = Some((text.to_owned(), Arc::clone(&authorization.identity)));
        }
        Ok(authorization)
    }

    /// Decides by the local policy if that suffices, and else after a linearizable read. Also
    /// returns whether `secret` named the principal.
    async fn verify(
        &self,
        secret: Secret<'_>,
        action: Action,
    ) -> Result<(Authorization, bool), Problem> {
        let is_discovery =
            action == Action::Discover || action == Action::Probe && self.certificate.is_some();
        if is_discovery && self.is_admitted() {
            return Ok((self.authorize(self.without_secret(self.certificate), action)?, false));
        }
        let attempt = async || {
            let named = self.identify(secret).await?;
            let is_by_secret = named.is_some();
            let identity = named.map_or_else(|| self.without_secret(self.certificate), Arc::new);
            Ok::<_, Problem>((self.authorize(identity, action)?, is_by_secret))
        };
        let is_follower = self.node.access.follower.is_some();
        let has_no_cluster = self.node.store.is_compute_only && !is_follower;
        let is_local = has_no_cluster || self.is_decided_by_configuration(secret);
        if !is_local && self.node.access.has_stored_policy {
            self.node.store().await?;
        }
        let (is_known, has_secret) = (self.is_policy_known(), !matches!(secret, Secret::None));
        let mut result = attempt().await;
        let is_final = match &result {
            // Unlike a member, a follower has no stored policy to fall back on.
            Ok(_) if !action.needs_known_policy() => is_known || !is_follower,
            // A secret that was ignored may belong to users that have just been enabled.
            Ok((_, is_by_secret)) => is_known && *is_by_secret == has_secret,
            // The token, the password or the role may be new.
            Err(problem) if problem.code() == Code::Unauthenticated && has_secret => false,
            Err(_) => is_known && !action.needs_known_policy(),
        };
        if !is_final && !is_local {
            let read = self.node.refresh_policy(UNAUTHENTICATED).await;
            read.map_err(|problem| match problem.code() {
                Code::NoLeader if !is_known && self.node.store.get().is_some() => {
                    Problem::new(Code::NoLeader, format!("{}. {UNKNOWN_POLICY}", problem.detail()))
                }
                _ => problem,
            })?;
            result = attempt().await;
        }
        // The holder of a login token is not limited, because it must be told to log in again.
        if let (Err(problem), Secret::Token(text) | Secret::Basic(text)) = (&result, secret)
            && problem.detail() == INVALID_TOKEN
        {
            self.node.access.failures.record((None, self.record.address), text.as_bytes())?;
        }
        result
    }

    fn authorize(&self, identity: Arc<Identity>, action: Action) -> Result<Authorization, Problem> {
        *self.record.identity.lock() = Some(Arc::clone(&identity));
        let authorization = Authorization::new(identity, action);
        authorization.check(self.node, None)?;
        Ok(authorization)
    }

    fn is_policy_known(&self) -> bool {
        self.node.policy_source().is_known()
    }

    fn policy(&self) -> Arc<Policy> {
        Arc::clone(&self.node.policy_source().policy())
    }

    /// Returns whether the configuration gives this client open access while the users are disabled.
    fn is_admitted(&self) -> bool {
        let access = &self.node.access;
        let is_valid = |certificate: &Arc<_>| access.check_certificate(certificate).is_ok();
        !access.is_configured || access.client_cert_auth && self.certificate.is_some_and(is_valid)
    }

    /// Returns whether no replicated policy could change the decision on these credentials.
    fn is_decided_by_configuration(&self, secret: Secret<'_>) -> bool {
        let (access, file) = (&self.node.access, self.node.access.file.load());
        match (secret, self.certificate) {
            (Secret::None, Some(certificate)) => {
                access.check_certificate(certificate).is_err()
                    || certificate
                        .names
                        .last()
                        .is_some_and(|it| file.certificate_role(it).is_some())
            }
            (Secret::None | Secret::Malformed(_), _) => !self.is_admitted(),
            (Secret::Token(text), _) => match Token::parse(text) {
                Some(token) => file.tokens.contains_key(&token.id),
                None => LoginToken::parse(text).is_none() && !self.is_admitted(),
            },
            (Secret::Basic(text), _) => decode_basic(text)
                .and_then(|(_, password)| Token::parse(&password))
                .is_some_and(|token| file.tokens.contains_key(&token.id)),
        }
    }

    fn without_secret(&self, certificate: Option<&Arc<ClientCertificate>>) -> Arc<Identity> {
        let access = &self.node.access;
        let Some(certificate) = certificate else {
            let principal = Principal::Anonymous { is_admitted: !access.is_configured };
            return Arc::new(Identity { principal, credential: Credential::None });
        };
        let name = certificate.names.last().map_or("(no common name)", String::as_str).to_owned();
        let principal =
            Principal::User { name, password_id: None, is_admitted: access.client_cert_auth };
        Arc::new(Identity {
            principal,
            credential: Credential::Certificate(Arc::clone(certificate)),
        })
    }

    /// Returns the identity that `secret` proves, or `None` if open access makes it irrelevant.
    async fn identify(&self, secret: Secret<'_>) -> Result<Option<Identity>, Problem> {
        let policy = self.policy();
        if let Secret::Token(text) = secret
            && let Some(token) = Token::parse(text)
            && (self.node.access.is_configured || policy.accounts.is_enabled)
        {
            return self
                .verify_token(&token)
                .map(Some)
                .ok_or_else(|| unauthenticated(INVALID_TOKEN));
        }
        match secret {
            _ if self.is_admitted() && !policy.accounts.is_enabled => Ok(None),
            Secret::None => Ok(None),
            Secret::Malformed(reason) => Err(unauthenticated(reason)),
            Secret::Token(text) => {
                let token =
                    LoginToken::parse(text).ok_or_else(|| unauthenticated(INVALID_TOKEN))?;
                let identity = self.user(&policy, &token.user)?;
                let detail = "the login token is no longer valid. Authenticate again";
                self.is_current_login(&policy, &token)
                    .then_some(Some(identity))
                    .ok_or_else(|| unauthenticated(detail))
            }
            Secret::Basic(text) => {
                let detail = "Authorization: Basic requires USER:PASSWORD in Base64";
                let (name, password) =
                    &decode_basic(text).ok_or_else(|| unauthenticated(detail))?;
                match Token::parse(password) {
                    // An API token is the password of its own name.
                    Some(token) => (self.verify_token(&token))
                        .filter(|it| it.principal.name() == Some(name))
                        .ok_or_else(|| unauthenticated(INVALID_TOKEN)),
                    None => Ok(self.verify_password(&policy, name, password.as_bytes()).await?.0),
                }
                .map(Some)
            }
        }
    }

    fn verify_token(&self, token: &Token) -> Option<Identity> {
        let (id, file) = (token.id.clone(), self.node.access.file.load());
        let listed = file.tokens.get(&id).map(|listed| listed.record.clone());
        let is_listed = listed.is_some();
        // A token that cannot be decoded was written by a later release.
        let record: TokenRecord = listed.or_else(|| {
            serde_json::from_slice(self.node.policy_source().view()?.token(&id)?.data).ok()
        })?;
        self.record.claimed_name.get_or_init(|| record.grant.name.to_string());
        let TokenRecord { grant, hash, .. } = Some(record).filter(|it| it.verify(token))?;
        Some(if is_listed {
            Identity {
                principal: Principal::Configured(grant),
                credential: Credential::FileToken { id, hash },
            }
        } else {
            Identity {
                principal: Principal::Token { name: grant.name.into(), id },
                credential: Credential::None,
            }
        })
    }

    /// Returns the identity that the password of user `name` proves.
    fn user(&self, policy: &Policy, name: &str) -> Result<Identity, Problem> {
        let (user, is_admitted) = (policy.user(name), self.is_admitted());
        // Any other name may be a password that was typed into the wrong field.
        if user.is_some() {
            self.record.claimed_name.get_or_init(|| name.to_owned());
        }
        if self.node.access.client_cert_auth && !is_admitted {
            let detail =
                "a password requires a valid client certificate (security.client_cert_auth)";
            return Err(unauthenticated(detail));
        }
        let password_id = user.and_then(|user| user.password_id());
        Ok(Identity {
            principal: Principal::User { name: name.to_owned(), password_id, is_admitted },
            credential: self
                .certificate
                .filter(|_| is_admitted)
                .cloned()
                .map_or(Credential::None, Credential::Password),
        })
    }

    async fn verify_password(
        &self,
        policy: &Policy,
        name: &str,
        password: &[u8],
    ) -> Result<(Identity, LoginKey), Problem> {
        let (access, identity) = (&self.node.access, self.user(policy, name)?);
        if !policy.accounts.is_enabled {
            return Err(unauthenticated("no users are enabled. Send a token instead"));
        }
        let (claim, hash) = ((Some(name), self.record.address), policy.password_hash(name));
        // Counted first, because a client may disconnect as soon as the response is slow.
        hash.map_or(&access.unknown_names, |_| &access.failures).record(claim, password)?;
        let buffers = self.node.store.get().map_or(&self.node.diagnostic_buffers, |it| &it.buffers);
        let enqueue = || buffers.join_backlog(UNAUTHENTICATED.principal, 0);
        let key = access.passwords.verify((name, password, hash), claim.1, enqueue).await?;
        let key = key.ok_or_else(|| unauthenticated("the user or the password is wrong"))?;
        access.failures.forgive(claim, password);
        Ok((identity, key))
    }

    fn is_current_login(&self, policy: &Policy, token: &LoginToken) -> bool {
        let password_id = policy.user(&token.user).and_then(|user| user.password_id());
        password_id.zip(self.node.policy_source().view()).is_some_and(|(id, view)| {
            view.login(&token.user, id).is_some_and(|stored| token.matches(stored))
        })
    }

    /// Exchanges a password for a login token. An API token can be the password of its own name.
    /// Returns `None` if the client has open access. Fails like [`Claimant::admit`].
    pub async fn log_in(&self, name: &str, password: &str) -> Result<Option<String>, Problem> {
        if Token::parse(password.trim()).is_some() {
            return match self.verify(Secret::Token(password.trim()), Action::Read).await? {
                (_, false) => Ok(None),
                (token, _) if token.identity.principal.name() == Some(name) => {
                    Ok(Some(password.trim().to_owned()))
                }
                _ => Err(unauthenticated("the token has a different name")),
            };
        }
        let store = self.node.store().await?;
        let policy = Arc::clone(&store.linearizable_view(UNAUTHENTICATED).await?.policy);
        if self.is_admitted() && !policy.accounts.is_enabled {
            return Ok(None);
        }
        let (_, key) = self.verify_password(&policy, name, password.as_bytes()).await?;
        let password_id = policy.user(name).and_then(|user| user.password_id()).unwrap_or_default();
        let stored = || key.unseal(name, store.unchecked_view().ok()?.login(name, password_id)?);
        if let Some(token) = stored() {
            return Ok(Some(token));
        }
        let data = key
            .seal_new(name)
            .ok_or_else(|| Problem::new(Code::Internal, "cannot seal a login token"))?;
        let op = Op::CreateLogin { user: name.to_owned(), password_id, data: data.into() };
        let context = WriteContext {
            submitter: Submitter::Principal(Principal::Node),
            ..WriteContext::default()
        };
        store.write_with_context(&context, &op).await?;
        store.linearizable_view(UNAUTHENTICATED).await?;
        Ok(Some(stored().ok_or(Rejection::AccessChanged)?))
    }
}
