//! The Auth service's users and roles, and their conversion from and to etcd's stored form.

use std::sync::Arc;

use base64::Engine;
use base64::alphabet::BCRYPT;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use hearthdb_etcd_api::proto::{
    self, AuthStatusResponse, ChangePasswordRequest, EmptyRequest, EmptyResponse,
    GrantPermissionRequest, GrantRoleRequest, NameRequest, PermissionType, PermissionsResponse,
    RevokePermissionRequest, RevokeRoleRequest, RoleRequest, RolesResponse, UserAddRequest,
    UserOptions, UsersResponse,
};
use hearthdb_server::request::problem::Problem;
use hearthdb_server::security::passwords::{COST_MAX, is_valid_hash};
use hearthdb_state::command::accounts::{Accounts, Permission, ROOT_ROLE, User};
use hearthdb_state::command::key::KeyRange;
use hearthdb_state::command::op::Op;
use hearthdb_state::command::principal::Principal;
use hearthdb_state::command::reply::{Rejection, Reply};
use hearthdb_state::state::policy::{Action, Policy};
use tonic::Code;

use crate::call::Call;
use crate::convert::{UNBOUNDED_END, key_range};
use crate::error::{Error, EtcdError};

/// The user that must exist, with [`ROOT_ROLE`], while the users are enabled.
const ROOT_USER: &str = "root";

type Changed = Result<EmptyResponse, Error>;

/// Applies `edit` to the current accounts, again if another node has changed them meanwhile.
/// `object` is for the audit log.
async fn change<E>(
    call: &Call,
    mut object: String,
    edit: impl Fn(&mut Accounts) -> Result<(), E>,
) -> Changed
where
    Error: From<E>,
{
    object.truncate(object.floor_char_boundary(512));
    let store = call.store().await?;
    let _waiting = store.buffers.join_backlog(call.principal_name(), 0)?;
    let _turn = call.listener.permits.accounts.acquire().await;
    loop {
        let old = Arc::clone(&call.linearizable_view().await?.policy.accounts);
        let mut new = Accounts::clone(&old);
        edit(&mut new)?;
        // Not earlier, because a name that does not exist may be a misplaced password.
        call.record.audit(object.clone());
        if new == *old {
            break;
        }
        let op = Op::SetAccounts(succeed(&old, &mut new)?);
        if !matches!(call.write(&op).await?.reply, Reply::PreconditionFailed { .. }) {
            // The change has no revision for this node to wait for, and may have ended the caller's
            // access.
            store.linearizable_view(call.requester()).await?;
            break;
        }
    }
    Ok(EmptyResponse { header: call.header(store.revision()) })
}

/// Makes `new` the successor of `old`, and returns its encoding.
fn succeed(old: &Accounts, new: &mut Accounts) -> Result<Bytes, Error> {
    if new.is_enabled {
        check_root(new).map_err(|_| EtcdError::InvalidAuthChange)?;
    }
    new.revision = old.revision + 1;
    let accounts = Arc::new(Accounts { is_enabled: true, ..new.clone() });
    let policy = Policy { accounts, ..Policy::default() };
    for (name, user) in &mut new.users {
        let principal =
            Principal::User { name: name.clone(), password_id: None, is_admitted: false };
        let may = |action, range: Option<&KeyRange>| policy.allowed(&principal, action, range);
        let is_kept = |it: &Permission| {
            (!it.can_read || may(Action::Read, Some(&it.range)))
                && (!it.can_write || may(Action::Write, Some(&it.range)))
        };
        let unharmed = old.users.get(name).filter(|before| {
            before.password_hash == user.password_hash
                && (!before.roles.contains(ROOT_ROLE) || may(Action::Administer, None))
                && (old.permissions(before).eq(policy.accounts.permissions(user))
                    || old.permissions(before).all(is_kept))
        });
        user.generation = unharmed.map_or(new.revision, |before| before.generation);
    }
    new.encode().map_err(|reason| Error::new(Code::InvalidArgument, reason))
}

fn check_root(accounts: &Accounts) -> Result<(), EtcdError> {
    let root = accounts.users.get(ROOT_USER).ok_or(EtcdError::RootMissing)?;
    require(root.roles.contains(ROOT_ROLE), EtcdError::RootRoleMissing)
}

fn require(holds: bool, error: EtcdError) -> Result<(), EtcdError> {
    holds.ok_or(error)
}

fn user<'a>(accounts: &'a mut Accounts, name: &str) -> Result<&'a mut User, EtcdError> {
    accounts.users.get_mut(name).ok_or(EtcdError::UserNotFound)
}

pub(super) async fn enable(call: &Call, _: EmptyRequest) -> Changed {
    change(call, "users".into(), |it| check_root(it).map(|()| it.is_enabled = true)).await
}

pub(super) async fn disable(call: &Call, _: EmptyRequest) -> Changed {
    let edit = |accounts: &mut Accounts| {
        accounts.is_enabled = false;
        Ok::<_, EtcdError>(())
    };
    change(call, "users".into(), edit).await
}

pub(super) async fn status(call: &Call, _: EmptyRequest) -> Result<AuthStatusResponse, Error> {
    let view = call.linearizable_view().await?;
    let (enabled, auth_revision) =
        (view.policy.accounts.is_enabled, view.policy.accounts.revision + 1);
    Ok(AuthStatusResponse { header: call.header(view.revision()), enabled, auth_revision })
}

/// Hashes `password`, or decodes the hash that the client has sent in its place.
async fn password_hash(call: &Call, password: String, encoded_hash: &str) -> Result<String, Error> {
    if password.is_empty() && !encoded_hash.is_empty() {
        let hash = BASE64.decode(encoded_hash).map_err(|error| {
            Error::new(Code::InvalidArgument, format!("hashedPassword: {error}"))
        })?;
        return checked_hash(&String::from_utf8_lossy(&hash));
    }
    let _waiting = call.store().await?.buffers.join_backlog(call.principal_name(), 0)?;
    let hash = call.node.access.passwords.hash(password).await;
    hash.map_err(|error| Error::new(Code::Internal, format!("cannot hash the password: {error}")))
}

fn checked_hash(hash: &str) -> Result<String, Error> {
    if hash.is_empty() || is_valid_hash(hash) {
        return Ok(hash.to_owned());
    }
    let message =
        format!("hashedPassword: expected a bcrypt hash with a cost of at most {COST_MAX}");
    Err(Error::new(Code::InvalidArgument, message))
}

pub(super) async fn add_user(call: &Call, request: UserAddRequest) -> Changed {
    let UserAddRequest { name, password, options, hashed_password } = request;
    require(!name.is_empty(), EtcdError::UserEmpty)?;
    let mut new = User::default();
    if !options.is_some_and(|it| it.no_password) {
        new.password_hash = Some(password_hash(call, password, &hashed_password).await?);
    }
    let edit = |accounts: &mut Accounts| {
        require(accounts.users.insert(name.clone(), new.clone()).is_none(), EtcdError::UserExists)
    };
    change(call, format!("user {name}"), edit).await
}

pub(super) async fn delete_user(call: &Call, NameRequest { name }: NameRequest) -> Changed {
    let edit =
        |it: &mut Accounts| require(it.users.remove(&name).is_some(), EtcdError::UserNotFound);
    change(call, format!("user {name}"), edit).await
}

/// As in etcd, a user that was created without a password stays without one, and an empty
/// password locks the user.
pub(super) async fn change_password(call: &Call, request: ChangePasswordRequest) -> Changed {
    let hash = match request.password.is_empty() && request.hashed_password.is_empty() {
        true => String::new(),
        false => password_hash(call, request.password, &request.hashed_password).await?,
    };
    let edit = |accounts: &mut Accounts| {
        user(accounts, &request.name)?.password_hash.iter_mut().for_each(|it| it.clone_from(&hash));
        Ok::<_, EtcdError>(())
    };
    change(call, format!("user {}", request.name), edit).await
}

pub(super) async fn grant_role(call: &Call, request: GrantRoleRequest) -> Changed {
    let GrantRoleRequest { user: name, role } = request;
    let edit = |accounts: &mut Accounts| {
        user(accounts, &name)?.roles.insert(role.clone());
        require(role == ROOT_ROLE || accounts.roles.contains_key(&role), EtcdError::RoleNotFound)
    };
    change(call, format!("user {name}, role {role}"), edit).await
}

pub(super) async fn revoke_role(call: &Call, request: RevokeRoleRequest) -> Changed {
    let RevokeRoleRequest { name, role } = request;
    let edit = |it: &mut Accounts| {
        require(user(it, &name)?.roles.remove(&role), EtcdError::RoleNotGranted)
    };
    change(call, format!("user {name}, role {role}"), edit).await
}

pub(super) async fn add_role(call: &Call, NameRequest { name }: NameRequest) -> Changed {
    require(!name.is_empty(), EtcdError::RoleEmpty)?;
    let edit = |accounts: &mut Accounts| {
        require(accounts.roles.insert(name.clone(), Vec::new()).is_none(), EtcdError::RoleExists)
    };
    change(call, format!("role {name}"), edit).await
}

pub(super) async fn delete_role(call: &Call, RoleRequest { role }: RoleRequest) -> Changed {
    let edit = |accounts: &mut Accounts| {
        require(!accounts.is_enabled || role != ROOT_ROLE, EtcdError::InvalidAuthChange)?;
        accounts.users.values_mut().for_each(|user| _ = user.roles.remove(&role));
        require(accounts.roles.remove(&role).is_some(), EtcdError::RoleNotFound)
    };
    change(call, format!("role {role}"), edit).await
}

pub(super) async fn grant_permission(call: &Call, request: GrantPermissionRequest) -> Changed {
    let new = permission(&request.perm.ok_or(EtcdError::NoPermission)?);
    require(!new.range.start.is_empty() && !new.range.is_empty(), EtcdError::InvalidAuthChange)?;
    let edit = |accounts: &mut Accounts| {
        let granted = accounts.roles.get_mut(&request.name).ok_or(EtcdError::RoleNotFound)?;
        granted.retain(|old| old.range != new.range);
        granted
            .insert(granted.partition_point(|it| it.range.start <= new.range.start), new.clone());
        Ok::<_, EtcdError>(())
    };
    change(call, format!("role {}, key {}", request.name, new.range.start), edit).await
}

pub(super) async fn revoke_permission(call: &Call, request: RevokePermissionRequest) -> Changed {
    let range = key_range(&request.key, &request.range_end);
    let edit = |accounts: &mut Accounts| {
        let granted = accounts.roles.get_mut(&request.role).ok_or(EtcdError::RoleNotFound)?;
        require(granted.extract_if(.., |it| it.range == range).count() > 0, EtcdError::NotGranted)
    };
    change(call, format!("role {}, key {}", request.role, range.start), edit).await
}

/// Fails unless the caller is an administrator, or a user for which `is_own` holds.
fn authorize_lookup(
    call: &Call,
    policy: &Policy,
    is_own: impl Fn(&str, &User) -> bool,
) -> Result<(), Problem> {
    match &*call.check()? {
        Principal::User { name, .. } if policy.user(name).is_some_and(|it| is_own(name, it)) => {
            Ok(())
        }
        principal if policy.allowed(principal, Action::Administer, None) => Ok(()),
        _ => Err(Rejection::Forbidden.into()),
    }
}

pub(super) async fn get_user(call: &Call, request: NameRequest) -> Result<RolesResponse, Error> {
    let view = call.linearizable_view().await?;
    authorize_lookup(call, &view.policy, |name, _| name == request.name)?;
    let user = view.policy.accounts.users.get(&request.name).ok_or(EtcdError::UserNotFound)?;
    let roles = user.roles.iter().cloned().collect();
    Ok(RolesResponse { header: call.header(view.revision()), roles })
}

pub(super) async fn get_role(
    call: &Call,
    RoleRequest { role }: RoleRequest,
) -> Result<PermissionsResponse, Error> {
    let view = call.linearizable_view().await?;
    authorize_lookup(call, &view.policy, |_, user| user.roles.contains(&role))?;
    let granted = view.policy.accounts.roles.get(&role).ok_or(EtcdError::RoleNotFound)?;
    let perm = granted.iter().map(permission_message).collect();
    Ok(PermissionsResponse { header: call.header(view.revision()), perm })
}

pub(super) async fn list_users(call: &Call, _: EmptyRequest) -> Result<UsersResponse, Error> {
    let view = call.linearizable_view().await?;
    let users = view.policy.accounts.users.keys().cloned().collect();
    Ok(UsersResponse { header: call.header(view.revision()), users })
}

pub(super) async fn list_roles(call: &Call, _: EmptyRequest) -> Result<RolesResponse, Error> {
    let view = call.linearizable_view().await?;
    let roles = view.policy.accounts.roles.keys().cloned().collect();
    Ok(RolesResponse { header: call.header(view.revision()), roles })
}

/// Converts and validates etcd's accounts. The result has revision 1, or 0 if it is empty.
pub(super) fn from_message(message: &proto::Accounts) -> Result<Accounts, Error> {
    let mut accounts = Accounts { is_enabled: message.enabled, ..Accounts::default() };
    for proto::User { name, password, roles, options } in &message.users {
        let mut user = User { roles: roles.iter().cloned().collect(), ..User::default() };
        if !options.as_ref().is_some_and(|it| it.no_password) {
            user.password_hash = Some(imported_hash(name, password)?);
        }
        accounts.users.insert(name.clone(), user);
    }
    for role in &message.roles {
        accounts.roles.insert(role.name.clone(), role.permissions.iter().map(permission).collect());
    }
    if accounts != Accounts::default() {
        succeed(&Accounts::default(), &mut accounts)?;
    }
    Ok(accounts)
}

/// Returns a hash that matches the same passwords as `stored` does in etcd. The empty one matches
/// none, but unlike the option `no_password`, it lets an administrator set a new password.
fn imported_hash(name: &str, stored: &[u8]) -> Result<String, Error> {
    if let Some(hash) = str::from_utf8(stored).ok().filter(|it| is_valid_hash(it)) {
        return Ok(hash.to_owned());
    }
    match parse_like_etcd(stored) {
        None => Ok(String::new()),
        Some((cost, text)) if cost <= COST_MAX => Ok(format!("$2a${cost:02}${text}")),
        Some((cost, _)) => {
            let message = format!(
                "the password of {name:.200} has bcrypt cost {cost}; the limit is {COST_MAX}. Set \
                 it again in an etcd with a lower --bcrypt-cost"
            );
            Err(Error::new(Code::InvalidArgument, message))
        }
    }
}

/// Returns the cost, and the salt with the digest. Go's bcrypt ignores the version, the separators,
/// the four spare bits of the salt, and anything after the digest, such as a newline.
fn parse_like_etcd(hash: &[u8]) -> Option<(u32, String)> {
    let [b'$', 0..=b'2', minor, ..] = hash else { return None };
    let rest = hash.get(if *minor == b'$' { 3 } else { 4 }..)?;
    let cost: u32 = str::from_utf8(rest.get(..2)?).ok()?.parse().ok()?;
    let mut text = rest.get(3..56)?.to_vec();
    let salt_end = BCRYPT.as_str().find(char::from(text[21]))?;
    text[21] = BCRYPT.as_str().as_bytes()[salt_end & !0xf];
    let text = String::from_utf8(text).ok()?;
    ((4..=31).contains(&cost) && is_valid_hash(&format!("$2a$04${text}"))).then_some((cost, text))
}

pub(super) fn to_message(accounts: &Accounts) -> proto::Accounts {
    let users = accounts.users.iter().map(|(name, user)| proto::User {
        name: name.clone(),
        password: user.password_hash.clone().unwrap_or_default().into(),
        roles: user.roles.iter().cloned().collect(),
        options: Some(UserOptions { no_password: user.password_hash.is_none() }),
    });
    let roles = accounts.roles.iter().map(|(name, granted)| proto::Role {
        name: name.clone(),
        permissions: granted.iter().map(permission_message).collect(),
    });
    let (enabled, revision) = (accounts.is_enabled, accounts.revision + 1);
    proto::Accounts { users: users.collect(), roles: roles.collect(), enabled, revision }
}

/// As in etcd, an unknown kind permits nothing.
fn permission(message: &proto::Permission) -> Permission {
    let allows = |kind| [kind as i32, PermissionType::ReadWrite as i32].contains(&message.kind);
    let (can_read, can_write) = (allows(PermissionType::Read), allows(PermissionType::Write));
    Permission { range: key_range(&message.key, &message.range_end), can_read, can_write }
}

fn permission_message(Permission { range, can_read, can_write }: &Permission) -> proto::Permission {
    let kind = match (can_read, can_write) {
        (true, true) => PermissionType::ReadWrite as i32,
        (true, false) => PermissionType::Read as i32,
        (false, true) => PermissionType::Write as i32,
        (false, false) => -1,
    };
    let is_single = *range == KeyRange::single(&range.start);
    let end = if is_single { &[] } else { range.end.as_deref().unwrap_or(UNBOUNDED_END) };
    proto::Permission { kind, key: range.start.to_vec().into(), range_end: end.to_vec().into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "XajjQvNhvvRt5GSeFk1xFeyqRrsxkhBkUiQeg0dt.wU1qD4aFDcga";

    fn imported(password: impl Into<Bytes>) -> Result<Option<String>, String> {
        let user =
            proto::User { name: "u".into(), password: password.into(), ..Default::default() };
        match from_message(&proto::Accounts { users: vec![user], ..Default::default() }) {
            Ok(accounts) => Ok(accounts.users["u"].password_hash.clone()),
            Err(error) => Err(error.status().message().to_owned()),
        }
    }

    #[test]
    fn imported_hash_matches_the_same_passwords_as_in_etcd() {
        let standard = format!("$2a$10${TEXT}");
        for (stored, expected) in [
            (standard.clone(), standard.as_str()),
            (format!("$2y$10${TEXT}\n"), standard.as_str()),
            (format!("$2$10${TEXT}"), standard.as_str()),
            (format!("$1z-10-{TEXT}"), standard.as_str()),
            (standard.replace("xFey", "xFfy"), standard.as_str()),
            (standard.replace("cga", "cgb"), ""),
            (standard.replace("cga", "cg"), ""),
            (format!("$3a$10${TEXT}"), ""),
            (format!("$2a$32${TEXT}"), ""),
            ("plain text".to_owned(), ""),
            (String::new(), ""),
        ] {
            assert_eq!(imported(stored.clone()), Ok(Some(expected.to_owned())), "{stored:?}");
        }
        assert_eq!(imported(vec![0xff_u8; 60]), Ok(Some(String::new())));
        let refusal = imported(format!("$2a$16${TEXT}")).unwrap_err();
        assert!(refusal.contains("of u has bcrypt cost 16; the limit is 15"), "{refusal}");
    }
}
