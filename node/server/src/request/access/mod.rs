//! Access control for both APIs. See `docs/operations/security.md`.
//!
//! A credential only names a [`Principal`] ([`authentication`]), and `Policy::allowed` decides.
//! The local policy may lag, so a request keeps its [`Authorization`](authorization::Authorization)
//! and checks it again after every read. A write carries its principal to the state machine.

pub mod authentication;
pub mod authorization;
mod failures;
mod source;

use std::borrow::Cow;
use std::path::PathBuf;
use std::sync::Arc;

use arc_swap::ArcSwap;
use hearthdb_raft::PolicyFollower;
use hearthdb_state::command::principal::{Grant, Principal};
use hearthdb_state::command::reply::Rejection;

use crate::request::access::failures::FailureLimiter;
use crate::request::buffers::Requester;
use crate::request::problem::{Code, Problem};
use crate::security::Security;
use crate::security::certificates::ClientCertificate;
use crate::security::passwords::PasswordHasher;
use crate::security::tokens::TokenList;

/// All unauthenticated clients use a single share of each budget.
pub const UNAUTHENTICATED: Requester<'_> = Requester { principal: Some(""), connection: None };

/// A client's verified credentials.
pub(crate) struct Identity {
    /// The principal when they were verified. The token file may have bound it differently since.
    pub principal: Principal,
    credential: Credential,
}

/// The part of a client's credentials that only this node can check.
enum Credential {
    None,
    FileToken {
        id: String,
        hash: String,
    },
    Certificate(Arc<ClientCertificate>),
    /// A password, with the certificate that `security.client_cert_auth` requires beside it.
    Password(Arc<ClientCertificate>),
}

/// The part of the policy that comes from this node's configuration.
pub struct AccessControl {
    /// Whether the configuration requires credentials. No request can change this.
    pub is_configured: bool,
    /// The setting `security.client_cert_auth`.
    client_cert_auth: bool,
    /// Whether the node started with data, whose policy it cannot know until the store is open.
    has_stored_policy: bool,
    /// The cluster's policy, on a compute-only node with `join`.
    pub follower: Option<Arc<PolicyFollower>>,
    /// The contents of `security.tokens`.
    pub file: Arc<ArcSwap<TokenList>>,
    /// The absolute path of the generated admin token, if the node has one.
    pub admin_token_path: Option<PathBuf>,
    pub passwords: PasswordHasher,
    failures: FailureLimiter,
    /// The failures for names without a password, which must not displace those of the users.
    unknown_names: FailureLimiter,
}

fn unauthenticated(detail: impl Into<Cow<'static, str>>) -> Problem {
    Problem::new(Code::Unauthenticated, detail)
}

impl AccessControl {
    pub fn new(
        security: &Security,
        has_stored_policy: bool,
        follower: Option<Arc<PolicyFollower>>,
    ) -> Self {
        Self {
            is_configured: security.requires_client_auth(),
            client_cert_auth: security.files.client_cert_auth,
            has_stored_policy,
            follower,
            file: security.tokens.clone().unwrap_or_default(),
            admin_token_path: security.admin_token.as_ref().map(|(path, _)| path.clone()),
            passwords: PasswordHasher::default(),
            failures: FailureLimiter::default(),
            unknown_names: FailureLimiter::default(),
        }
    }

    /// Returns the principal that `identity` names now, or 401 if this node refuses its credential.
    fn principal<'a>(&self, identity: &'a Identity) -> Result<Cow<'a, Principal>, Problem> {
        match &identity.credential {
            Credential::None => {}
            Credential::Password(certificate) => self.check_certificate(certificate)?,
            Credential::FileToken { id, hash } => {
                let file = self.file.load();
                let listed = file.tokens.get(id).filter(|it| {
                    it.record.hash == *hash
                        && identity.principal.name() == Some(&it.record.grant.name)
                });
                let listed = listed.ok_or(Rejection::TokenRevoked)?;
                if listed.has_expired() {
                    return Err(Rejection::TokenExpired.into());
                }
                return Ok(Cow::Owned(Principal::Configured(listed.record.grant.clone())));
            }
            Credential::Certificate(certificate) => {
                self.check_certificate(certificate)?;
                if let Some(name) = certificate.names.last()
                    && let Some(role) = self.file.load().certificate_role(name)
                {
                    let role = role.to_string().into();
                    let grant = Grant { name: name.into(), role, prefixes: Vec::new() };
                    return Ok(Cow::Owned(Principal::Configured(grant)));
                }
            }
        }
        Ok(Cow::Borrowed(&identity.principal))
    }

    fn check_certificate(&self, certificate: &ClientCertificate) -> Result<(), Problem> {
        certificate.check().map_err(unauthenticated)?;
        let file = self.file.load();
        if certificate.names.iter().any(|name| file.is_certificate_revoked(name)) {
            let detail =
                "the client certificate was revoked. Request a new one from an administrator";
            return Err(unauthenticated(detail));
        }
        Ok(())
    }
}
