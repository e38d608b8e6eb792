//! Messages of the Auth service, and the users and roles in a snapshot.

use bytes::Bytes;

use crate::declare::{enums, messages};
use crate::proto::kv::ResponseHeader;

messages! {
    /// Exchanges a name and password for a token.
    AuthenticateRequest {
        /// Name of the user.
        name: string = 1,
        /// Password of the user.
        password: string = 2,
    }

    /// The result of an [`AuthenticateRequest`].
    AuthenticateResponse {
        /// The responding member and its revision.
        header: ResponseHeader = 1,
        /// Token to send with later calls.
        token: string = 2,
    }

    /// The result of `AuthStatus`.
    AuthStatusResponse {
        /// The responding member and its revision.
        header: ResponseHeader = 1,
        /// Whether authentication is enabled.
        enabled: bool = 2,
        /// A number that grows when a user or role changes.
        auth_revision as "authRevision": uint64 = 3,
    }

    /// The request of `UserGet`, `UserDelete` and `RoleAdd`.
    NameRequest {
        /// Name of the user or role.
        name: string = 1,
    }

    /// The request of `RoleGet` and `RoleDelete`.
    RoleRequest {
        /// Name of the role.
        role: string = 1,
    }

    /// Creates a user.
    UserAddRequest {
        /// Name of the user.
        name: string = 1,
        /// The password.
        password: string = 2,
        /// Whether the user has a password.
        options: UserOptions = 3,
        /// A bcrypt hash in Base64, used if `password` is empty.
        hashed_password as "hashedPassword": string = 4,
    }

    /// The options of a user.
    UserOptions {
        /// Whether the user authenticates only by certificate.
        no_password: bool = 1,
    }

    /// Changes a password.
    ChangePasswordRequest {
        /// Name of the user.
        name: string = 1,
        /// The new password.
        password: string = 2,
        /// A bcrypt hash in Base64, used if `password` is empty.
        hashed_password as "hashedPassword": string = 3,
    }

    /// Gives a role to a user.
    GrantRoleRequest {
        /// Name of the user.
        user: string = 1,
        /// Name of the role.
        role: string = 2,
    }

    /// Takes a role from a user.
    RevokeRoleRequest {
        /// Name of the user.
        name: string = 1,
        /// Name of the role.
        role: string = 2,
    }

    /// Gives a permission to a role.
    GrantPermissionRequest {
        /// Name of the role.
        name: string = 1,
        /// The permission. It replaces one on the same range.
        perm: Permission = 2,
    }

    /// Takes a permission from a role.
    RevokePermissionRequest {
        /// Name of the role.
        role: string = 1,
        /// Start of the permission's range.
        key: bytes = 2,
        /// End of the permission's range.
        range_end: bytes = 3,
    }

    /// The result of `UserList`.
    UsersResponse {
        /// The responding member and its revision.
        header: ResponseHeader = 1,
        /// Names of the users, in order.
        users: repeated string = 2,
    }

    /// The result of `UserGet` and `RoleList`.
    RolesResponse {
        /// The responding member and its revision.
        header: ResponseHeader = 1,
        /// Names of the roles, in order.
        roles: repeated string = 2,
    }

    /// The result of `RoleGet`.
    PermissionsResponse {
        /// The responding member and its revision.
        header: ResponseHeader = 1,
        /// The permissions, in key order.
        perm: repeated Permission = 2,
    }

    /// Access to a range of keys.
    Permission {
        /// The kind of access.
        kind as "permType": enum PermissionType = 1,
        /// Start of the range.
        key: bytes = 2,
        /// End of the range.
        range_end: bytes = 3,
    }

    /// A user, as etcd stores it.
    User {
        /// Name of the user.
        name: string = 1,
        /// Normally a bcrypt hash, but etcd stores any `hashedPassword` unchecked.
        password: bytes = 2,
        /// Names of its roles, in order.
        roles: repeated string = 3,
        /// Whether the user has a password.
        options: UserOptions = 4,
    }

    /// A role, as etcd stores it.
    Role {
        /// Name of the role.
        name: string = 1,
        /// Its permissions, in key order.
        permissions: repeated Permission = 2,
    }

    /// All users and roles of a [snapshot](crate::snapshot). Only Hearth has this message.
    Accounts {
        /// The users, ordered by name.
        users: repeated User = 1,
        /// The roles, ordered by name.
        roles: repeated Role = 2,
        /// Whether authentication is enabled.
        enabled: bool = 3,
        /// See [`AuthStatusResponse::auth_revision`].
        revision: uint64 = 4,
    }
}

enums! {
    /// The kind of a [`Permission`].
    PermissionType {
        /// Reads and watches.
        Read as "READ" = 0,
        /// Puts and deletes.
        Write as "WRITE" = 1,
        /// Both.
        ReadWrite as "READWRITE" = 2,
    }
}
