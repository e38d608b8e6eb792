//! Messages about members, alarms, snapshots and health.

use bytes::Bytes;

use crate::declare::{enums, messages};
use crate::limits;
use crate::proto::kv::ResponseHeader;

messages! {
    /// A member of the cluster.
    Member {
        /// ID of the member.
        id as "ID": uint64 = 1,
        /// Name of the member.
        name: string = 2,
        /// URLs at which other members reach it.
        peer_urls as "peerURLs": repeated string = 3,
        /// URLs at which clients reach it.
        client_urls as "clientURLs": repeated string = 4,
        /// Whether it replicates without voting.
        is_learner as "isLearner": bool = 5,
    }

    /// Lists the members.
    MemberListRequest {
        /// Requests a linearizable read.
        linearizable: bool = 1,
    }

    /// The result of a [`MemberListRequest`].
    MemberListResponse {
        /// The responding member and its revision.
        header: ResponseHeader = 1,
        /// All members.
        members: repeated Member = 2,
    }

    /// Reserves an ID for a new member.
    MemberAddRequest limited by limits::MEMBER_ADD {
        /// URLs at which other members reach it.
        peer_urls as "peerURLs": repeated string = 1,
        /// Whether it stays a learner until it is promoted.
        is_learner as "isLearner": bool = 2,
    }

    /// The result of a [`MemberAddRequest`].
    MemberAddResponse {
        /// The responding member and its revision.
        header: ResponseHeader = 1,
        /// The new member.
        member: Member = 2,
        /// All members.
        members: repeated Member = 3,
    }

    /// Removes or promotes a member. The result is a [`MemberListResponse`].
    MemberRequest {
        /// ID of the member.
        id as "ID": uint64 = 1,
    }

    /// Moves a member. The result is a [`MemberListResponse`].
    MemberUpdateRequest limited by limits::MEMBER_UPDATE {
        /// ID of the member.
        id as "ID": uint64 = 1,
        /// URLs at which other members reach it.
        peer_urls as "peerURLs": repeated string = 2,
    }

    /// The request of every other method without arguments.
    EmptyRequest {}

    /// The response of every method without a result.
    EmptyResponse {
        /// The responding member and its revision.
        header: ResponseHeader = 1,
    }

    /// Hashes the keys.
    HashKvRequest {
        /// The revision to hash, or 0 for the current one.
        revision: int64 = 1,
    }

    /// The result of `Hash` or of a [`HashKvRequest`].
    HashResponse {
        /// The responding member and its revision.
        header: ResponseHeader = 1,
        /// The hash.
        hash: uint32 = 2,
        /// The compacted revision, or -1. `Hash` omits it.
        compact_revision: int64 = 3,
    }

    /// Describes the responding member.
    StatusRequest {}

    /// The result of a [`StatusRequest`].
    StatusResponse {
        /// The responding member and its revision.
        header: ResponseHeader = 1,
        /// The etcd version that the member implements.
        version: string = 2,
        /// Space allocated to the database, in bytes.
        db_size as "dbSize": int64 = 3,
        /// ID of the leader, or 0 if none is known.
        leader: uint64 = 4,
        /// Index of the last committed log entry.
        raft_index as "raftIndex": uint64 = 5,
        /// Current Raft term.
        raft_term as "raftTerm": uint64 = 6,
        /// Index of the last applied log entry.
        raft_applied_index as "raftAppliedIndex": uint64 = 7,
        /// Active alarms and other problems.
        errors: repeated string = 8,
        /// The part of `db_size` that holds data, in bytes.
        db_size_in_use as "dbSizeInUse": int64 = 9,
        /// Whether the member replicates without voting.
        is_learner as "isLearner": bool = 10,
    }

    /// Lists, raises or clears alarms.
    AlarmRequest {
        /// The action to perform.
        action: enum AlarmAction = 1,
        /// ID of the member, or 0 for all.
        member_id as "memberID": uint64 = 2,
        /// Kind of alarm.
        alarm: enum AlarmType = 3,
    }

    /// The result of an [`AlarmRequest`].
    AlarmResponse {
        /// The responding member and its revision.
        header: ResponseHeader = 1,
        /// The alarms that were listed or changed.
        alarms: repeated AlarmMember = 2,
    }

    /// An alarm on a member.
    AlarmMember {
        /// ID of the member.
        member_id as "memberID": uint64 = 1,
        /// Kind of alarm.
        alarm: enum AlarmType = 2,
    }

    /// Transfers leadership.
    MoveLeaderRequest {
        /// ID of the new leader.
        target_id as "targetID": uint64 = 1,
    }

    /// A piece of a [snapshot file](crate::snapshot). The last one is its digest.
    SnapshotResponse {
        /// Size of the following pieces, without the digest.
        remaining_bytes: uint64 = 2,
        /// The data.
        blob: bytes = 3,
    }

    /// The request of the standard gRPC health service.
    HealthCheckRequest {
        /// Name of a service, or empty for the whole server.
        service: string = 1,
    }

    /// The result of a [`HealthCheckRequest`].
    HealthCheckResponse {
        /// Health of the service.
        status: enum ServingStatus = 1,
    }
}

enums! {
    /// The kind of an alarm.
    AlarmType {
        /// In a request, any kind.
        None as "NONE" = 0,
        /// The storage quota is exhausted.
        NoSpace as "NOSPACE" = 1,
        /// The member's data is damaged.
        Corrupt as "CORRUPT" = 2,
    }

    /// The action of an [`AlarmRequest`].
    AlarmAction {
        /// Lists the active alarms.
        Get as "GET" = 0,
        /// Raises an alarm.
        Activate as "ACTIVATE" = 1,
        /// Clears an alarm.
        Deactivate as "DEACTIVATE" = 2,
    }

    /// The health of a gRPC service.
    ServingStatus {
        /// Not determined.
        Unknown as "UNKNOWN" = 0,
        /// Ready for requests.
        Serving as "SERVING" = 1,
        /// Not ready for requests.
        NotServing as "NOT_SERVING" = 2,
        /// The server has no such service.
        ServiceUnknown as "SERVICE_UNKNOWN" = 3,
    }
}
