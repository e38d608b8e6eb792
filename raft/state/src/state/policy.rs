//! The access policy. [`Policy::allowed`] makes every decision, for every API: when a request
//! arrives, after each read, and when a write is applied.

use std::sync::Arc;

use imbl::OrdMap;

use crate::command::accounts::{Accounts, ROOT_ROLE, User};
use crate::command::context::Fence;
use crate::command::key::KeyRange;
use crate::command::once_key::is_once_key;
use crate::command::op::{Condition, Op, Precondition, Predicate, Txn, TxnOp};
use crate::command::principal::{Grant, Principal};
use crate::command::reply::Rejection;

/// The kind of a request. Every route and RPC declares one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Health checks, static pages and logins.
    Public,
    /// etcd's member list and metrics. `etcdctl --cluster` sends no password for the former.
    Discover,
    /// etcd's status and alarms. The certificate of kubeadm's health check names no user.
    Probe,
    /// The cluster's status and the metrics.
    Monitor,
    /// Computation without effects.
    Compute,
    /// Running the local program.
    RunProgram,
    /// Reading keys, age lists and locks.
    Read,
    /// An application's route with the role `read`. It names no keys, so unlike [`Action::Read`],
    /// it is refused to a user who may read none.
    ReadRoute,
    /// Changing keys, age lists and locks.
    Write,
    /// Opening, renewing and closing sessions.
    Lease,
    /// Members, users, backups, logs and compaction.
    Administer,
    /// Creating an API token, which would outlive open access.
    IssueToken,
}

impl Action {
    /// Returns whether the action must wait until a node knows that its policy is recent. The others
    /// involve no data, have no effects and are needed during an outage, so they follow the stored
    /// policy.
    pub fn needs_known_policy(self) -> bool {
        !matches!(self, Self::Public | Self::Discover | Self::Probe | Self::Monitor | Self::Compute)
    }

    /// Returns the built-in roles that include this action, the least privileged first.
    pub fn roles(self) -> &'static [&'static str] {
        match self {
            Self::Administer | Self::IssueToken => &["admin"],
            Self::RunProgram | Self::Write | Self::Lease => &["write", "admin"],
            Self::Public
            | Self::Discover
            | Self::Probe
            | Self::Monitor
            | Self::Compute
            | Self::Read
            | Self::ReadRoute => &["read", "write", "admin"],
        }
    }
}

/// The replicated bindings of principals to roles.
#[derive(Debug, Clone, Default)]
pub struct Policy {
    /// The users and roles.
    pub accounts: Arc<Accounts>,
    /// By token ID: the expiry time in milliseconds, and the grant unless it cannot be decoded.
    pub tokens: OrdMap<String, (u64, Option<Arc<Grant>>)>,
}

/// The roles that are bound to a principal.
pub enum Binding<'a> {
    /// No role.
    None,
    /// The role `open`.
    Open,
    /// The role `root`.
    Root,
    /// A built-in role, possibly on some prefixes only.
    Grant(&'a Grant),
    /// The roles of a user.
    User(&'a User),
}

impl Policy {
    /// Returns whether `principal` may perform `action`, on every key that `range` could contain.
    pub fn allowed(&self, principal: &Principal, action: Action, range: Option<&KeyRange>) -> bool {
        let binding = self.binding(principal);
        let has_action = match (action, principal, &binding) {
            (Action::Public, ..)
            | (Action::Discover, Principal::Anonymous { is_admitted: true }, _)
            | (Action::Discover | Action::Probe, Principal::User { is_admitted: true, .. }, _)
            | (.., Binding::Root) => return true,
            (.., Binding::Open) => return action != Action::IssueToken,
            (.., Binding::None) => false,
            (.., Binding::Grant(grant)) => action.roles().contains(&&*grant.role),
            (Action::Write | Action::RunProgram, _, Binding::User(user)) => {
                self.accounts.permissions(user).any(|permission| permission.can_write)
            }
            (Action::ReadRoute, _, Binding::User(user)) => {
                self.accounts.permissions(user).any(|permission| permission.can_read)
            }
            (.., Binding::User(_)) => action.roles().contains(&"write"),
        };
        has_action && range.is_none_or(|range| self.covers(&binding, action, range))
    }

    /// Returns the roles of `principal`.
    pub fn binding<'a>(&'a self, principal: &'a Principal) -> Binding<'a> {
        match principal {
            Principal::Anonymous { is_admitted: true }
            | Principal::User { is_admitted: true, .. }
                if !self.accounts.is_enabled =>
            {
                Binding::Open
            }
            Principal::Anonymous { .. } => Binding::None,
            Principal::Node => Binding::Root,
            Principal::Configured(grant) => Binding::Grant(grant),
            Principal::Token { id, .. } => match self.tokens.get(id) {
                Some((_, Some(grant))) => Binding::Grant(grant),
                _ => Binding::None,
            },
            Principal::User { name, .. } => match self.user(name) {
                Some(user) if user.roles.contains(ROOT_ROLE) => Binding::Root,
                user => user.map_or(Binding::None, Binding::User),
            },
        }
    }

    /// Returns a user, if the users are enabled.
    pub fn user(&self, name: &str) -> Option<&User> {
        self.accounts.users.get(name).filter(|_| self.accounts.is_enabled)
    }

    /// Returns the password hash of a user that can log in.
    pub fn password_hash(&self, name: &str) -> Option<&str> {
        self.user(name)?.password_hash.as_deref().filter(|hash| !hash.is_empty())
    }

    fn covers(&self, binding: &Binding<'_>, action: Action, range: &KeyRange) -> bool {
        if matches!(binding, Binding::Grant(grant) if grant.prefixes.is_empty()) {
            return true;
        }
        // No key is empty.
        let mut next = if range.start.is_empty() { "\0".into() } else { range.start.clone() };
        while let Some(permitted) = self.permitted_range(binding, action, &next) {
            match permitted.end {
                Some(end) if range.end.as_ref().is_none_or(|needed| end < *needed) => next = end,
                _ => return true,
            }
        }
        false
    }

    /// Returns a range that contains `key`, and to which `binding` applies for `action`.
    pub(super) fn permitted_range(
        &self,
        binding: &Binding<'_>,
        action: Action,
        key: &[u8],
    ) -> Option<KeyRange> {
        match binding {
            Binding::None => None,
            Binding::Grant(Grant { prefixes, .. }) if !prefixes.is_empty() => {
                prefixes.iter().find(|it| key.starts_with(it.as_bytes())).map(KeyRange::prefix)
            }
            Binding::Open | Binding::Root | Binding::Grant(_) => Some(KeyRange::all()),
            Binding::User(user) => (self.accounts.permissions(user))
                .filter(|it| if action == Action::Read { it.can_read } else { it.can_write })
                .find_map(|it| it.range.contains(key).then(|| it.range.clone())),
        }
    }

    /// Checks that the token or password which named `principal` is still valid at `clock_ms`.
    ///
    /// # Errors
    /// [`Rejection::TokenRevoked`], [`Rejection::TokenExpired`] or [`Rejection::AccessChanged`].
    pub fn check_credential(
        &self,
        principal: &Principal,
        clock_ms: impl FnOnce() -> u64,
    ) -> Result<(), Rejection> {
        match principal {
            Principal::Token { id, .. } => self.check_token(id, clock_ms()),
            Principal::User { is_admitted: true, .. } if !self.accounts.is_enabled => Ok(()),
            Principal::User { name, password_id: id @ Some(_), .. }
                if self.user(name).and_then(User::password_id) != *id =>
            {
                Err(Rejection::AccessChanged)
            }
            _ => Ok(()),
        }
    }

    pub(super) fn check_token(&self, id: &str, clock_ms: u64) -> Result<(), Rejection> {
        match self.tokens.get(id) {
            None => Err(Rejection::TokenRevoked),
            Some((expires_at_ms, _)) if *expires_at_ms <= clock_ms => Err(Rejection::TokenExpired),
            Some(_) => Ok(()),
        }
    }

    /// Checks the credential of a write, and everything that it accesses except sessions.
    pub(super) fn check_write(
        &self,
        principal: &Principal,
        op: &Op,
        fences: &[Fence],
        clock_ms: u64,
    ) -> Result<(), Rejection> {
        self.check_credential(principal, || clock_ms)?;
        let may = |action, range| self.allowed(principal, action, Some(&range));
        let is_allowed = match op {
            // As in a transaction, access to all keys saves building the range of this one.
            Op::Put { .. } | Op::Delete { .. } if may(Action::Write, KeyRange::all()) => true,
            Op::Put { key, .. } | Op::Delete { key, .. } => {
                may(Action::Write, KeyRange::single(key))
            }
            Op::Add { key, .. } => {
                [Action::Write, Action::Read].into_iter().all(|it| may(it, KeyRange::single(key)))
            }
            Op::AgeAppend { name, .. }
            | Op::AgeDelete { name, .. }
            | Op::AcquireLock { lock: name, .. }
            | Op::ReleaseLock { lock: name, .. } => may(Action::Write, KeyRange::single(name)),
            Op::DeletePrefix { prefix } => may(Action::Write, KeyRange::prefix(prefix)),
            Op::Txn(txn) => self.allows_txn(principal, txn),
            Op::OpenSession { .. } | Op::EndSession { .. } => {
                self.allowed(principal, Action::Lease, None)
            }
            Op::CreateToken { .. } => self.allowed(principal, Action::IssueToken, None),
            _ => self.allowed(principal, Action::Administer, None),
        };
        let may_read = |fence: &Fence| may(Action::Read, KeyRange::single(&fence.lock));
        if is_allowed && fences.iter().all(may_read) { Ok(()) } else { Err(Rejection::Forbidden) }
    }

    /// Returns whether `principal` may perform the conditions and all branches of `txn`.
    pub fn allows_txn(&self, principal: &Principal, txn: &Txn) -> bool {
        let may_read = |range: &_| self.allowed(principal, Action::Read, Some(range));
        let may_write = |range: &_, is_returned: bool| {
            self.allowed(principal, Action::Write, Some(range)) && (!is_returned || may_read(range))
        };
        // This saves building the range of each key.
        if may_write(&KeyRange::all(), true) {
            return true;
        }
        // Only a node can name the record of an exactly-once route in these two ways.
        let is_once = |it: &Condition| {
            it.predicate == Predicate::Precondition(Precondition::Absent) && is_once_key(&it.key)
        };
        let mut compared = txn.conditions.iter().filter(|it| !is_once(it)).map(Condition::range);
        let may_apply = |op: &TxnOp| match op {
            TxnOp::Put { key, .. } if is_once_key(key) => true,
            TxnOp::Get { key } => may_read(&KeyRange::single(key)),
            TxnOp::Range(query) => may_read(&query.range),
            TxnOp::Put { key, .. }
            | TxnOp::PutKeepingExpiry { key, .. }
            | TxnOp::Delete { key } => may_write(&KeyRange::single(key), false),
            TxnOp::Add { key, .. } => may_write(&KeyRange::single(key), true),
            TxnOp::Set { key, return_previous, .. } => {
                may_write(&KeyRange::single(key), *return_previous)
            }
            TxnOp::DeleteRange { range, return_previous } => may_write(range, *return_previous),
            TxnOp::Txn(nested) => self.allows_txn(principal, nested),
        };
        compared.all(|range| may_read(&range)) && txn.then.iter().chain(&txn.or_else).all(may_apply)
    }

    /// Returns whether `principal` is a token that is restricted to prefixes.
    pub(super) fn has_prefixes(&self, principal: &Principal) -> bool {
        matches!(self.binding(principal), Binding::Grant(grant) if !grant.prefixes.is_empty())
    }
}
