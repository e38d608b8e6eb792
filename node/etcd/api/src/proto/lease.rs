//! Messages that manage leases.

use bytes::Bytes;

use crate::declare::messages;
use crate::proto::kv::ResponseHeader;

messages! {
    /// Creates a lease.
    LeaseGrantRequest {
        /// Requested time to live, in seconds.
        ttl as "TTL": int64 = 1,
        /// ID for the lease, or 0 to let the server choose.
        id as "ID": int64 = 2,
    }

    /// The result of a [`LeaseGrantRequest`].
    LeaseGrantResponse {
        /// The responding member and its revision.
        header: ResponseHeader = 1,
        /// ID of the lease.
        id as "ID": int64 = 2,
        /// Granted time to live, in seconds.
        ttl as "TTL": int64 = 3,
        /// Unused. Failures are reported as a status.
        error: string = 4,
    }

    /// Ends a lease and deletes its keys.
    LeaseRevokeRequest {
        /// ID of the lease.
        id as "ID": int64 = 1,
    }

    /// The result of a [`LeaseRevokeRequest`].
    LeaseRevokeResponse {
        /// The responding member and its revision.
        header: ResponseHeader = 1,
    }

    /// Renews a lease.
    LeaseKeepAliveRequest {
        /// ID of the lease.
        id as "ID": int64 = 1,
    }

    /// The result of a [`LeaseKeepAliveRequest`].
    LeaseKeepAliveResponse {
        /// The responding member and its revision.
        header: ResponseHeader = 1,
        /// ID of the lease.
        id as "ID": int64 = 2,
        /// New time to live in seconds, or 0 if the lease does not exist.
        ttl as "TTL": int64 = 3,
    }

    /// Describes a lease.
    LeaseTimeToLiveRequest {
        /// ID of the lease.
        id as "ID": int64 = 1,
        /// Returns the attached keys.
        keys: bool = 2,
    }

    /// The result of a [`LeaseTimeToLiveRequest`].
    LeaseTimeToLiveResponse {
        /// The responding member and its revision.
        header: ResponseHeader = 1,
        /// ID of the lease.
        id as "ID": int64 = 2,
        /// Remaining time in seconds, or -1 if the lease does not exist.
        ttl as "TTL": int64 = 3,
        /// Time to live after each renewal, in seconds.
        granted_ttl as "grantedTTL": int64 = 4,
        /// The attached keys, if requested.
        keys: repeated bytes = 5,
    }

    /// Lists the leases.
    LeaseLeasesRequest {}

    /// The result of a [`LeaseLeasesRequest`].
    LeaseLeasesResponse {
        /// The responding member and its revision.
        header: ResponseHeader = 1,
        /// All leases.
        leases: repeated LeaseStatus = 2,
    }

    /// A lease in a list.
    LeaseStatus {
        /// ID of the lease.
        id as "ID": int64 = 1,
    }
}
