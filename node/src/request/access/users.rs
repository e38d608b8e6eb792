//! Authentication by password and by client certificate, both of which can name a user.
//!
//! The users count only while they are enabled. Anyone can create them on a cluster without
//! authentication, so they must not take effect when the configuration secures it.

use std::hash::BuildHasher;
use std::net::IpAddr;
use std::sync::Arc;

use hearth_raft::{Accounts, Rejection};
use tokio::time::Instant;

use crate::request::access::failures::{FAILURES_MAX, rate_limit_key};
use crate::request::access::{
    AccessControl, AuthFailure, ClientIdentity, Credential, CredentialError, UNAUTHENTICATED,
};
use crate::request::admission::AdmissionGate;
use crate::request::problem::{Code, Problem};
use crate::request::store_cell::StoreCell;
use crate::security::certificates::ClientCertificate;
use crate::security::grant::{Grant, Role};
use crate::security::passwords::LoginToken;

impl ClientIdentity {
    /// Returns the identity of a user, if it exists and is enabled.
    fn of_user(accounts: &Accounts, name: &str, credential: Credential) -> Option<Self> {
        let user = accounts.users.get(name).filter(|_| accounts.is_enabled)?;
        let permissions = accounts.permissions(user);
        let role = match &permissions {
            None => Role::Admin,
            Some(granted) if granted.iter().any(|it| it.can_write) => Role::Write,
            Some(_) => Role::Read,
        };
        let id = Accounts::credential_id(name, user.generation);
        Some(Self::with(permissions, Some(id), grant(name, role), credential))
    }

    /// Returns whether this is a user whose permissions come from its named roles.
    pub(crate) fn is_ordinary_user(&self) -> bool {
        self.permissions.is_some() && self.grant.prefixes.is_empty()
    }

    /// Returns this identity with the permissions that it has gained, if it is an ordinary user.
    pub(crate) fn refreshed(&self, accounts: &Accounts) -> Option<Self> {
        let current = Self::of_user(accounts, &self.grant.name, self.credential.clone());
        current.filter(|it| it.principal.token_id == self.principal.token_id)
    }
}

fn grant(name: &str, role: Role) -> Arc<Grant> {
    Arc::new(Grant { name: name.to_owned(), role, prefixes: Vec::new() })
}

fn password_hash<'a>(accounts: &'a Accounts, user: &str) -> Option<&'a str> {
    let hash = accounts.users.get(user)?.password_hash.as_deref();
    hash.filter(|hash| accounts.is_enabled && !hash.is_empty())
}

/// Returns the accounts with every acknowledged change.
async fn current_accounts(store: &AdmissionGate) -> Result<Arc<Accounts>, Problem> {
    Ok(Arc::clone(&store.linearizable_view(UNAUTHENTICATED).await?.accounts))
}

impl AccessControl {
    /// Returns whether the configuration leaves it to the accounts to refuse this client, as that
    /// of etcd does.
    pub(crate) fn admits(&self, certificate: Option<&Arc<ClientCertificate>>) -> bool {
        let is_valid = certificate.is_some_and(|it| self.stated_role(it).is_ok());
        !self.is_configured || self.client_cert_auth && is_valid
    }

    /// Returns the role that the token file, or else the certificate itself, states.
    pub(super) fn stated_role(
        &self,
        subject: &ClientCertificate,
    ) -> Result<Option<Role>, CredentialError> {
        subject.check().map_err(CredentialError::Certificate)?;
        let Some(name) = subject.names.last() else { return Ok(None) };
        let file = self.configured_tokens.as_ref().map(|list| list.load());
        if file
            .as_ref()
            .is_some_and(|file| subject.names.iter().any(|it| file.is_certificate_revoked(it)))
        {
            return Err(CredentialError::CertificateRevoked);
        }
        // In a certificate that was issued for etcd, the OU has no meaning.
        let own = subject.unit_role.filter(|_| !self.client_cert_auth);
        Ok(file.and_then(|file| file.certificate_role(name)).or(own))
    }

    pub(super) async fn authenticate_certificate(
        &self,
        certificate: Option<&Arc<ClientCertificate>>,
        store: &StoreCell,
    ) -> Result<ClientIdentity, Problem> {
        let invalid = |reason: &str| {
            self.deny(AuthFailure::Invalid, format!("invalid client certificate: {reason}"))
        };
        let Some(subject) = certificate else {
            let detail =
                "no credentials were provided. Send a token as Authorization: Bearer hearth_…";
            return Err(self.deny(AuthFailure::Missing, detail));
        };
        let credential = || Credential::Certificate(Arc::clone(subject));
        let name = subject.names.last().map_or("(no common name)", String::as_str);
        let stated = self.stated_role(subject);
        if let Some(role) = stated.map_err(|it| self.deny(AuthFailure::Invalid, it.to_string()))? {
            return Ok(ClientIdentity::new(grant(name, role), credential()));
        }
        let identify = |accounts: &Accounts| {
            if self.client_cert_auth && !accounts.is_enabled {
                let id = Some(Accounts::credential_id(name, 0));
                return Some(ClientIdentity::with(
                    None,
                    id,
                    grant(name, Role::Admin),
                    credential(),
                ));
            }
            ClientIdentity::of_user(accounts, subject.names.last()?, credential())
        };
        let store = store.wait_until_open().await?;
        if let Some(identity) = identify(&store.accounts()) {
            return Ok(identity);
        }
        let accounts = Box::pin(current_accounts(store)).await?;
        identify(&accounts).ok_or_else(|| match accounts.is_enabled {
            true => self.deny(
                AuthFailure::Forbidden,
                format!("the certificate of {name} names no user. Use `etcdctl user add`"),
            ),
            false => invalid(&format!(
                "{name} has no organisational unit (OU) that names a role: read, write or admin. \
                 State its role in security.tokens, or set security.client_cert_auth"
            )),
        })
    }

    /// Verifies a password, and returns the identity and a login token.
    ///
    /// # Errors
    /// See [`AccessControl::authenticate`].
    pub(crate) async fn log_in(
        &self,
        user: &str,
        password: &[u8],
        certificate: Option<&Arc<ClientCertificate>>,
        client: IpAddr,
        store: &AdmissionGate,
    ) -> Result<(ClientIdentity, String), Problem> {
        self.require_certificate(certificate)?;
        let accounts = current_accounts(store).await?;
        if !accounts.is_enabled {
            return Err(self.deny_credentials("no users are enabled. Send a token instead"));
        }
        let _waiting = store.buffers.join_backlog(UNAUTHENTICATED.principal, 0)?;
        let turn = self.passwords.wait_for_turn().await;
        let (limiters, hasher) = &self.password_failures;
        let failures =
            &limiters[usize::from(hasher.hash_one(user).to_le_bytes()[0]) % limiters.len()];
        // Unlike a token, a password can be guessed, so even the right one must wait.
        if let Some(wait) = failures.retry_after(client, Instant::now()) {
            let client = rate_limit_key(client);
            let detail = format!(
                "{client} sent {FAILURES_MAX} wrong passwords within a minute. Retry later"
            );
            return Err(self.deny(AuthFailure::RateLimited, detail).with_retry_after(wait));
        }
        // Counted first, because the client may disconnect as soon as the response is slow.
        failures.record(client, Instant::now());
        let hash = password_hash(&accounts, user);
        if !self.passwords.verify(turn, password, hash).await {
            return Err(self.deny_credentials("the user or the password is wrong"));
        }
        failures.forgive(client);
        let token = hash.and_then(|hash| LoginToken::issue(user, password, hash));
        let login = ClientIdentity::of_user(&accounts, user, Credential::Password).zip(token);
        login.ok_or_else(|| Problem::new(Code::Internal, "cannot issue a login token"))
    }

    pub(super) async fn resume_login(
        &self,
        token: &LoginToken,
        certificate: Option<&Arc<ClientCertificate>>,
        cell: &StoreCell,
    ) -> Result<ClientIdentity, Problem> {
        self.require_certificate(certificate)?;
        let store = cell.wait_until_open().await?;
        let open = |accounts: &Accounts| token.password(password_hash(accounts, &token.user)?);
        let mut accounts = Arc::clone(&store.accounts());
        let mut password = open(&accounts);
        if password.is_none() {
            accounts = current_accounts(store).await?;
            password = open(&accounts);
        }
        if self.client_cert_auth && !accounts.is_enabled {
            return self.authenticate_certificate(certificate, cell).await;
        }
        let hasher = &self.passwords;
        if let (Some(password), Some(hash)) = (password, password_hash(&accounts, &token.user))
            && (hasher.is_verified(&password, hash)
                || hasher.verify(hasher.wait_for_turn().await, &password, Some(hash)).await)
            && let Some(user) =
                ClientIdentity::of_user(&accounts, &token.user, Credential::Password)
        {
            return Ok(user);
        }
        Err(self.deny_credentials("the login token is no longer valid. Authenticate again"))
    }

    /// With `security.client_cert_auth`, as in etcd, a password alone is not enough.
    fn require_certificate(
        &self,
        certificate: Option<&Arc<ClientCertificate>>,
    ) -> Result<(), Problem> {
        if self.client_cert_auth && !self.admits(certificate) {
            let detail =
                "a password requires a valid client certificate (security.client_cert_auth)";
            return Err(self.deny_credentials(detail));
        }
        Ok(())
    }

    pub(super) fn revalidate_user(
        &self,
        identity: &ClientIdentity,
        store: Option<&AdmissionGate>,
    ) -> Result<(), CredentialError> {
        let (store, id) =
            store.zip(identity.principal.token_id.as_ref()).ok_or(Rejection::AccessChanged)?;
        let accounts = store.accounts();
        let is_open = !accounts.is_enabled && (!self.is_configured || self.client_cert_auth);
        if is_open || accounts.accepts(id) { Ok(()) } else { Err(Rejection::AccessChanged.into()) }
    }
}
