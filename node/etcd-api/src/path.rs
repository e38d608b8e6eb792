//! The gRPC path of each method.

/// Reads a range of keys.
pub const RANGE: &str = "/etcdserverpb.KV/Range";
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
/// The standard gRPC health check.
pub const HEALTH_CHECK: &str = "/grpc.health.v1.Health/Check";
/// The streaming form of the standard gRPC health check.
pub const HEALTH_WATCH: &str = "/grpc.health.v1.Health/Watch";
/// Writes keys with their original revisions. Only Hearth has this method.
pub const IMPORT: &str = "/hearth.Migration/Import";
