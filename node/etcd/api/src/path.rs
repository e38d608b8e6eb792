//! The gRPC path of each method.

/// Reads a range of keys.
pub const RANGE: &str = "/etcdserverpb.KV/Range";
/// Reads a range of keys in chunks. Added in etcd 3.7.
pub const RANGE_STREAM: &str = "/etcdserverpb.KV/RangeStream";
/// Writes a key.
pub const PUT: &str = "/etcdserverpb.KV/Put";
/// Deletes a range of keys.
pub const DELETE_RANGE: &str = "/etcdserverpb.KV/DeleteRange";
/// Runs a transaction.
pub const TXN: &str = "/etcdserverpb.KV/Txn";
/// Discards history.
pub const COMPACT: &str = "/etcdserverpb.KV/Compact";
/// Streams changes to keys.
pub const WATCH: &str = "/etcdserverpb.Watch/Watch";
/// Creates a lease.
pub const LEASE_GRANT: &str = "/etcdserverpb.Lease/LeaseGrant";
/// Ends a lease and deletes its keys.
pub const LEASE_REVOKE: &str = "/etcdserverpb.Lease/LeaseRevoke";
/// Renews leases over a stream.
pub const LEASE_KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
/// Describes a lease.
pub const LEASE_TIME_TO_LIVE: &str = "/etcdserverpb.Lease/LeaseTimeToLive";
/// Lists the leases.
pub const LEASE_LEASES: &str = "/etcdserverpb.Lease/LeaseLeases";
/// Lists the members.
pub const MEMBER_LIST: &str = "/etcdserverpb.Cluster/MemberList";
/// Reserves an ID for a new member.
pub const MEMBER_ADD: &str = "/etcdserverpb.Cluster/MemberAdd";
/// Removes a member.
pub const MEMBER_REMOVE: &str = "/etcdserverpb.Cluster/MemberRemove";
/// Changes a member's peer URL.
pub const MEMBER_UPDATE: &str = "/etcdserverpb.Cluster/MemberUpdate";
/// Makes a learner a voter.
pub const MEMBER_PROMOTE: &str = "/etcdserverpb.Cluster/MemberPromote";
/// Hashes the whole state.
pub const HASH: &str = "/etcdserverpb.Maintenance/Hash";
/// Hashes the keys at a revision.
pub const HASH_KV: &str = "/etcdserverpb.Maintenance/HashKV";
/// Frees the disk space of compacted history.
pub const DEFRAGMENT: &str = "/etcdserverpb.Maintenance/Defragment";
/// Streams a snapshot file.
pub const SNAPSHOT: &str = "/etcdserverpb.Maintenance/Snapshot";
/// Waits for a lock.
pub const LOCK: &str = "/v3lockpb.Lock/Lock";
/// Releases a lock.
pub const UNLOCK: &str = "/v3lockpb.Lock/Unlock";
/// Waits to lead an election.
pub const CAMPAIGN: &str = "/v3electionpb.Election/Campaign";
/// Changes the leader's value.
pub const PROCLAIM: &str = "/v3electionpb.Election/Proclaim";
/// Reads the leader of an election.
pub const LEADER: &str = "/v3electionpb.Election/Leader";
/// Streams the leaders of an election and their values.
pub const OBSERVE: &str = "/v3electionpb.Election/Observe";
/// Ends a leadership.
pub const RESIGN: &str = "/v3electionpb.Election/Resign";
/// Describes the responding member.
pub const STATUS: &str = "/etcdserverpb.Maintenance/Status";
/// Lists or changes alarms.
pub const ALARM: &str = "/etcdserverpb.Maintenance/Alarm";
/// Transfers leadership.
pub const MOVE_LEADER: &str = "/etcdserverpb.Maintenance/MoveLeader";
/// Exchanges a name and password for a token.
pub const AUTHENTICATE: &str = "/etcdserverpb.Auth/Authenticate";
/// Enables the users, and refuses anonymous clients.
pub const AUTH_ENABLE: &str = "/etcdserverpb.Auth/AuthEnable";
/// Reverses [`AUTH_ENABLE`].
pub const AUTH_DISABLE: &str = "/etcdserverpb.Auth/AuthDisable";
/// Reports whether the users are enabled.
pub const AUTH_STATUS: &str = "/etcdserverpb.Auth/AuthStatus";
/// Creates a user.
pub const USER_ADD: &str = "/etcdserverpb.Auth/UserAdd";
/// Lists a user's roles.
pub const USER_GET: &str = "/etcdserverpb.Auth/UserGet";
/// Lists the users.
pub const USER_LIST: &str = "/etcdserverpb.Auth/UserList";
/// Deletes a user.
pub const USER_DELETE: &str = "/etcdserverpb.Auth/UserDelete";
/// Changes a user's password.
pub const USER_CHANGE_PASSWORD: &str = "/etcdserverpb.Auth/UserChangePassword";
/// Gives a role to a user.
pub const USER_GRANT_ROLE: &str = "/etcdserverpb.Auth/UserGrantRole";
/// Takes a role from a user.
pub const USER_REVOKE_ROLE: &str = "/etcdserverpb.Auth/UserRevokeRole";
/// Creates a role.
pub const ROLE_ADD: &str = "/etcdserverpb.Auth/RoleAdd";
/// Lists a role's permissions.
pub const ROLE_GET: &str = "/etcdserverpb.Auth/RoleGet";
/// Lists the roles.
pub const ROLE_LIST: &str = "/etcdserverpb.Auth/RoleList";
/// Deletes a role.
pub const ROLE_DELETE: &str = "/etcdserverpb.Auth/RoleDelete";
/// Gives a permission to a role.
pub const ROLE_GRANT_PERMISSION: &str = "/etcdserverpb.Auth/RoleGrantPermission";
/// Takes a permission from a role.
pub const ROLE_REVOKE_PERMISSION: &str = "/etcdserverpb.Auth/RoleRevokePermission";
/// The standard gRPC health check.
pub const HEALTH_CHECK: &str = "/grpc.health.v1.Health/Check";
/// The streaming form of the standard gRPC health check.
pub const HEALTH_WATCH: &str = "/grpc.health.v1.Health/Watch";
