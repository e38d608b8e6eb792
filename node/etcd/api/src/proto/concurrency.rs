//! Messages of the Lock and Election services.

use bytes::Bytes;

use crate::declare::messages;
use crate::proto::kv::{KeyValue, ResponseHeader};

messages! {
    /// Waits for a lock.
    LockRequest {
        /// Name of the lock.
        name: bytes = 1,
        /// ID of the lease that holds it, or 0 for a new lease of 60 seconds.
        lease: int64 = 2,
    }

    /// The result of a [`LockRequest`].
    LockResponse {
        /// The responding member and its revision.
        header: ResponseHeader = 1,
        /// The key that exists for as long as the lock is held.
        key: bytes = 2,
    }

    /// Releases a lock.
    UnlockRequest {
        /// The key from the [`LockResponse`].
        key: bytes = 1,
    }

    /// Waits to lead an election.
    CampaignRequest {
        /// Name of the election.
        name: bytes = 1,
        /// As in a [`LockRequest`].
        lease: int64 = 2,
        /// The value to publish as leader.
        value: bytes = 3,
    }

    /// The result of a [`CampaignRequest`].
    CampaignResponse {
        /// The responding member and its revision.
        header: ResponseHeader = 1,
        /// The proof of leadership.
        leader: LeaderKey = 2,
    }

    /// Identifies one term of a leader.
    LeaderKey {
        /// Name of the election.
        name: bytes = 1,
        /// The key that holds the value.
        key: bytes = 2,
        /// Revision at which the key was created.
        rev: int64 = 3,
        /// ID of its lease.
        lease: int64 = 4,
    }

    /// Reads or observes the leader of an election.
    LeaderRequest {
        /// Name of the election.
        name: bytes = 1,
    }

    /// The result of a [`LeaderRequest`].
    LeaderResponse {
        /// The responding member and its revision.
        header: ResponseHeader = 1,
        /// The leader's key and value.
        kv: KeyValue = 2,
    }

    /// Changes the leader's value.
    ProclaimRequest {
        /// The proof of leadership.
        leader: LeaderKey = 1,
        /// The new value.
        value: bytes = 2,
    }

    /// Ends a leadership.
    ResignRequest {
        /// The proof of leadership.
        leader: LeaderKey = 1,
    }
}
