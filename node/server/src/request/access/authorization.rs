//! The right of a request to continue, which it checks again as the policy changes.

use std::borrow::Cow;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::stream::{self, Stream, StreamExt};
use hearthdb_state::command::key::KeyRange;
use hearthdb_state::command::principal::{Grant, Principal};
use hearthdb_state::state::policy::{Action, Binding, Policy};

use crate::request::access::{Credential, Identity, unauthenticated};
use crate::request::buffers::Requester;
use crate::request::denials::NO_CREDENTIALS;
use crate::request::node_state::NodeState;
use crate::request::problem::{Code, Problem};

/// Interval at which idle streams look for expired credentials and changed files.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A client, and the action that it was admitted for.
#[derive(Clone)]
pub struct Authorization {
    pub(crate) identity: Arc<Identity>,
    pub action: Action,
    /// The keys that the whole request reads, and those that it writes, with their fields.
    scopes: [OnceLock<(&'static str, KeyRange)>; 2],
    is_application: bool,
}

impl Authorization {
    pub(super) fn new(identity: Arc<Identity>, action: Action) -> Self {
        Self { identity, action, scopes: Default::default(), is_application: false }
    }

    /// Returns the authorization of the application itself, which may read and write every key.
    /// `name` is in parentheses, so that no token can have it.
    pub(crate) fn application(name: &str) -> Self {
        let grant = Grant { name: name.into(), role: "write".into(), prefixes: Vec::new() };
        let principal = Principal::Configured(grant);
        let identity = Arc::new(Identity { principal, credential: Credential::None });
        Self { is_application: true, ..Self::new(identity, Action::Write) }
    }

    /// Returns whether this is an [`Authorization::application`], which no policy restricts.
    pub(crate) fn is_application(&self) -> bool {
        self.is_application
    }

    /// Returns whether both come from one authentication, and are for the same action.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.identity, &other.identity) && self.action == other.action
    }

    /// Returns the name of the principal, unless it is anonymous.
    pub fn principal_name(&self) -> Option<&str> {
        self.identity.principal.name()
    }

    /// Returns a text that is equal only for authorizations without scopes that pass the same checks.
    pub(crate) fn identifier(&self) -> String {
        let credential = match &self.identity.credential {
            Credential::None => String::new(),
            Credential::FileToken { id, hash } => format!("{id} {hash}"),
            // Two certificates with one name can expire at different times.
            Credential::Certificate(certificate) | Credential::Password(certificate) => {
                format!("{certificate:p}")
            }
        };
        format!("{:?} {:?} {credential}", self.identity.principal, self.action)
    }

    /// Checks an access to keys, and makes it a part of every later [`Authorization::check`].
    pub async fn set_scope(
        &self,
        node: &NodeState,
        action: Action,
        field: &'static str,
        range: KeyRange,
    ) -> Result<(), Problem> {
        self.require(node, action, field, &range).await?;
        let is_first = self.scopes[usize::from(action != Action::Read)].set((field, range)).is_ok();
        assert!(is_first, "a request has only one scope for each action");
        Ok(())
    }

    /// Checks an access to keys. A refusal is final only after a linearizable read, because the
    /// permission may just have been granted through another node.
    pub async fn require(
        &self,
        node: &NodeState,
        action: Action,
        field: &str,
        range: &KeyRange,
    ) -> Result<(), Problem> {
        if self.check(node, Some((action, field, range))).is_err() {
            Box::pin(self.check_with_leader(node)).await?;
            self.check(node, Some((action, field, range)))?;
        }
        Ok(())
    }

    /// Fails if access was revoked before this call, on any node.
    pub async fn check_with_leader(&self, node: &NodeState) -> Result<(), Problem> {
        let principal = self.check(node, None)?;
        if !matches!(*principal, Principal::Configured(_)) {
            let requester = Requester { principal: principal.name(), connection: None };
            node.refresh_policy(requester).await?;
        }
        self.check(node, None).map(drop)
    }

    /// Checks the credentials, the action, the scopes and `keys` against the latest local policy,
    /// and returns the principal. Fails with 401, or with a 403 that names the field in `keys`.
    pub fn check(
        &self,
        node: &NodeState,
        keys: Option<(Action, &str, &KeyRange)>,
    ) -> Result<Cow<'_, Principal>, Problem> {
        let source = node.policy_source();
        let policy: &Policy = &source.policy();
        let principal = node.access.principal(&self.identity)?;
        policy.check_credential(&principal, || source.now_ms())?;
        if !policy.allowed(&principal, self.action, None) {
            return Err(denial(policy, &principal, self.action, None));
        }
        let scopes = (self.scopes.iter().zip([Action::Read, Action::Write])).filter_map(
            |(scope, action)| scope.get().map(|(field, range)| (action, *field, range)),
        );
        for (action, field, range) in scopes.chain(keys) {
            if !policy.allowed(&principal, action, Some(range)) {
                return Err(denial(policy, &principal, action, Some(field)));
            }
        }
        Ok(principal)
    }

    /// Yields at once, and then whenever the result of a check may have changed.
    pub fn changes(&self, node: &NodeState) -> impl Stream<Item = ()> + use<> {
        let has_credentials = self.identity.principal.name().is_some();
        let mut policy = node.policy_source().changes();
        policy.iter_mut().for_each(|receiver| receiver.mark_changed());
        stream::unfold(policy, move |mut policy| async move {
            tokio::select! {
                Some(()) = async { policy.as_mut()?.changed().await.ok() } => {}
                () = tokio::time::sleep(RECHECK_INTERVAL), if has_credentials => {}
                else => std::future::pending().await,
            }
            Some(((), policy))
        })
    }

    /// Waits until [`Authorization::check`] fails.
    pub async fn revoked(&self, node: &NodeState) -> Problem {
        let mut changes = pin!(self.changes(node));
        loop {
            changes.next().await;
            if let Err(problem) = self.check(node, None) {
                return problem;
            }
        }
    }
}

/// Explains why `policy` does not allow `action`, or not on the keys in `field`.
fn denial(policy: &Policy, principal: &Principal, action: Action, field: Option<&str>) -> Problem {
    let (name, required) = (principal.name().unwrap_or_default(), action.roles()[0]);
    let detail = match (policy.binding(principal), field) {
        (Binding::Open, _) => "cannot create a token while authentication is disabled. Set \
            security.tokens with `hearth security init`, or run `etcdctl auth enable`"
            .to_owned(),
        (Binding::None, _) if name.is_empty() => return unauthenticated(NO_CREDENTIALS),
        (Binding::None, _) => format!(
            "{name} has no role. Add a [[certificate]] entry to security.tokens, or enable a user \
             of this name"
        ),
        (Binding::Grant(grant), Some(field)) if !grant.prefixes.is_empty() => {
            let prefixes = grant.prefixes.join(", ");
            format!("{field}: access for {name} is restricted to these prefixes: {prefixes}")
        }
        (Binding::Grant(grant), _) => {
            format!(
                "this request requires the role {required}, but {name} has the role {}",
                grant.role
            )
        }
        (_, Some(field)) => {
            format!("{field}: no role of {name} permits it to {required} these keys")
        }
        (_, None) => {
            format!("this request requires {required} access, which no role of {name} has")
        }
    };
    Problem::new(Code::Forbidden, detail)
}
