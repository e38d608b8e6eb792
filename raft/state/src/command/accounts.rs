//! Users and roles. They change rarely, so one command replaces all of them, and the node that
//! receives a request decides what changes. The layouts are frozen.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use hearthdb_io::codec::{self, CodecError};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::command::key::KeyRange;

/// The role that permits everything. It need not be defined.
pub const ROOT_ROLE: &str = "root";
/// Maximum length of the name of a user or role. A credential ID must have room for it.
pub const ACCOUNT_NAME_BYTES_MAX: usize = 200;
/// Maximum encoded size of all users and roles: about 10,000 users.
pub(crate) const ACCOUNTS_BYTES_MAX: usize = 1 << 20;
/// The start of a user's `token_id` in entries from before feature level 9.
pub(crate) const USER_MARKER: char = '@';

/// All users and roles of a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Accounts {
    /// Whether the users can authenticate, and anonymous clients are refused.
    pub is_enabled: bool,
    /// The number of changes so far. It is unrelated to the store's revision.
    pub revision: u64,
    /// The users by name.
    pub users: BTreeMap<String, User>,
    /// The permissions of each role, ordered by their first key.
    pub roles: BTreeMap<String, Vec<Permission>>,
}

/// A principal that authenticates with a password or a certificate's common name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// A bcrypt hash, or `None` if the user cannot have a password.
    pub password_hash: Option<String>,
    /// The names of its roles.
    pub roles: BTreeSet<String>,
    /// The [`Accounts::revision`] at which the user was created, or last lost a password or a
    /// permission. Before feature level 9, writes that were authorized earlier are refused.
    pub generation: u64,
}

impl User {
    /// Returns a number that changes whenever the password does.
    pub fn password_id(&self) -> Option<u64> {
        self.password_hash.as_ref().map(|hash| xxh3_64(hash.as_bytes()))
    }
}

/// Access to a range of keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Permission {
    /// The keys, and the names of locks and age lists.
    pub range: KeyRange,
    /// Whether they may be read.
    pub can_read: bool,
    /// Whether they may be written and deleted.
    pub can_write: bool,
}

impl Accounts {
    /// Returns the argument of [`Op::SetAccounts`](crate::command::op::Op::SetAccounts).
    ///
    /// # Errors
    /// Returns a message that names the limit if a name or the whole is too large.
    pub fn encode(&self) -> Result<Bytes, String> {
        let mut names = self.users.keys().chain(self.roles.keys()).map(String::len);
        if let Some(bytes) = names.find(|bytes| !(1..=ACCOUNT_NAME_BYTES_MAX).contains(bytes)) {
            return Err(format!(
                "the name of a user or role has {bytes} bytes; must be 1 to {ACCOUNT_NAME_BYTES_MAX}"
            ));
        }
        let data = codec::encode_v2("accounts", self).map_err(|error| error.to_string())?;
        match data.len() {
            ..=ACCOUNTS_BYTES_MAX => Ok(data.into()),
            bytes => Err(format!(
                "the users and roles take {bytes} bytes; the limit is {ACCOUNTS_BYTES_MAX}. Delete \
                 unused ones"
            )),
        }
    }

    pub fn decode(data: &[u8]) -> Result<Self, CodecError> {
        codec::decode_v2("accounts", data)
    }

    /// Returns the permissions that the roles of `user` list.
    pub fn permissions<'a>(&'a self, user: &'a User) -> impl Iterator<Item = &'a Permission> {
        let permissions = user.roles.iter().filter_map(|role| self.roles.get(role)).flatten();
        // etcd 3.4 stores a permission with an empty start key, and matches no key with it.
        permissions.filter(|permission| !permission.range.start.is_empty())
    }

    /// Returns whether the user in an entry from before feature level 9 still has all of its access.
    /// `id` is [`USER_MARKER`] and `GENERATION:NAME`. Generation 0 stands for open access.
    pub(crate) fn accepts(&self, id: &str) -> bool {
        let parts = id.strip_prefix(USER_MARKER).and_then(|id| id.split_once(':'));
        let Some((generation, name)) = parts else { return false };
        match (generation.parse(), self.users.get(name)) {
            (generation, _) if !self.is_enabled => generation == Ok(0),
            (Ok(0), Some(user)) => user.roles.contains(ROOT_ROLE),
            (generation, user) => user.is_some_and(|user| generation == Ok(user.generation)),
        }
    }
}
