//! Messages that read and write keys.

use bytes::Bytes;

use crate::declare::{enums, messages, oneofs};
use crate::limits;

messages! {
    /// Identifies the source of a response.
    ResponseHeader {
        /// ID of the cluster.
        cluster_id: uint64 = 1,
        /// ID of the responding member.
        member_id: uint64 = 2,
        /// Revision of the store when the request was served.
        revision: int64 = 3,
        /// Raft term of the responding member.
        raft_term: uint64 = 4,
    }

    /// A key with its value and metadata.
    KeyValue {
        /// The key.
        key: bytes = 1,
        /// Revision at which the key was last created.
        create_revision: int64 = 2,
        /// Revision at which the key last changed.
        mod_revision: int64 = 3,
        /// Number of puts since the key was created.
        version: int64 = 4,
        /// The value.
        value: bytes = 5,
        /// ID of the key's lease, or 0.
        lease: int64 = 6,
    }

    /// Reads a range of keys. A limit, revision or bound of 0 is unset.
    RangeRequest {
        /// First key of the range.
        key: bytes = 1,
        /// End of the range.
        range_end: bytes = 2,
        /// Maximum number of keys to return.
        limit: int64 = 3,
        /// Past revision to read.
        revision: int64 = 4,
        /// Direction of the sort.
        sort_order: enum SortOrder = 5,
        /// Field to sort by.
        sort_target: enum SortTarget = 6,
        /// Allows a stale response from the member's own state.
        serializable: bool = 7,
        /// Omits the values.
        keys_only: bool = 8,
        /// Returns only the count.
        count_only: bool = 9,
        /// Omits keys last changed before this revision.
        min_mod_revision: int64 = 10,
        /// Omits keys last changed after this revision.
        max_mod_revision: int64 = 11,
        /// Omits keys created before this revision.
        min_create_revision: int64 = 12,
        /// Omits keys created after this revision.
        max_create_revision: int64 = 13,
    }

    /// The result of a [`RangeRequest`].
    RangeResponse {
        /// The responding member and its revision.
        header: ResponseHeader = 1,
        /// The selected keys.
        kvs: repeated KeyValue = 2,
        /// Whether the limit cut the result short.
        more: bool = 3,
        /// Number of keys in the range, before the limit and the revision bounds.
        count: int64 = 4,
    }

    /// One chunk of a streamed range.
    RangeStreamResponse {
        /// The next keys. Only the last chunk has the other fields.
        range_response: RangeResponse = 1,
    }

    /// Writes a key.
    PutRequest {
        /// The key.
        key: bytes = 1,
        /// The new value.
        value: bytes = 2,
        /// ID of the lease to attach the key to, or 0.
        lease: int64 = 3,
        /// Returns the previous state of the key.
        prev_kv: bool = 4,
        /// Keeps the value. The key must exist.
        ignore_value: bool = 5,
        /// Keeps the lease. The key must exist.
        ignore_lease: bool = 6,
    }

    /// The result of a [`PutRequest`].
    PutResponse {
        /// The responding member and its revision.
        header: ResponseHeader = 1,
        /// Previous state of the key, if it existed and was requested.
        prev_kv: KeyValue = 2,
    }

    /// Deletes a range of keys.
    DeleteRangeRequest {
        /// First key of the range.
        key: bytes = 1,
        /// End of the range.
        range_end: bytes = 2,
        /// Returns the deleted keys.
        prev_kv: bool = 3,
    }

    /// The result of a [`DeleteRangeRequest`].
    DeleteRangeResponse {
        /// The responding member and its revision.
        header: ResponseHeader = 1,
        /// Number of keys deleted.
        deleted: int64 = 2,
        /// The deleted keys, if requested.
        prev_kvs: repeated KeyValue = 3,
    }

    /// A condition that must hold for every key in a range.
    Compare {
        /// Required relation of the key's field to the operand.
        result: enum CompareResult = 1,
        /// Field to compare.
        target: enum CompareTarget = 2,
        /// First key of the range.
        key: bytes = 3,
        /// Value to compare with.
        operand: oneof Operand = "4, 5, 6, 7, 8",
        /// End of the range.
        range_end: bytes = 64,
    }

    /// An operation of a transaction.
    RequestOp {
        /// The operation.
        request: oneof TxnRequestOp = "1, 2, 3, 4",
    }

    /// The result of a [`RequestOp`].
    ResponseOp {
        /// The result.
        response: oneof TxnResponseOp = "1, 2, 3, 4",
    }

    /// Atomically checks conditions and runs one of two lists of operations.
    TxnRequest limited by limits::TXN {
        /// The conditions.
        compare: repeated Compare = 1,
        /// Operations to run if all conditions hold.
        success: repeated RequestOp = 2,
        /// Operations to run otherwise.
        failure: repeated RequestOp = 3,
    }

    /// The result of a [`TxnRequest`].
    TxnResponse {
        /// The responding member and its revision.
        header: ResponseHeader = 1,
        /// Whether all conditions held.
        succeeded: bool = 2,
        /// One result per operation that ran.
        responses: repeated ResponseOp = 3,
    }

    /// Discards history.
    CompactionRequest {
        /// Oldest revision that remains readable.
        revision: int64 = 1,
        /// Waits until the history is removed from storage.
        physical: bool = 2,
    }

    /// The result of a [`CompactionRequest`].
    CompactionResponse {
        /// The responding member and its revision.
        header: ResponseHeader = 1,
    }
}

oneofs! {
    /// The right-hand side of a [`Compare`].
    Operand {
        /// A version.
        Version(i64) as "version": [int64] = 4,
        /// A revision of creation.
        CreateRevision(i64) as "create_revision": [int64] = 5,
        /// A revision of the last change.
        ModRevision(i64) as "mod_revision": [int64] = 6,
        /// A value.
        Value(Bytes) as "value": [bytes = "bytes"] = 7,
        /// A lease ID.
        Lease(i64) as "lease": [int64] = 8,
    }

    /// The content of a [`RequestOp`].
    TxnRequestOp {
        /// A read.
        Range(RangeRequest) as "request_range": [message] = 1,
        /// A write.
        Put(PutRequest) as "request_put": [message] = 2,
        /// A deletion.
        DeleteRange(DeleteRangeRequest) as "request_delete_range": [message] = 3,
        /// A nested transaction.
        Txn(TxnRequest) as "request_txn": [message] = 4,
    }

    /// The content of a [`ResponseOp`].
    TxnResponseOp {
        /// The result of a read.
        Range(RangeResponse) as "response_range": [message] = 1,
        /// The result of a write.
        Put(PutResponse) as "response_put": [message] = 2,
        /// The result of a deletion.
        DeleteRange(DeleteRangeResponse) as "response_delete_range": [message] = 3,
        /// The result of a nested transaction.
        Txn(TxnResponse) as "response_txn": [message] = 4,
    }
}

enums! {
    /// The direction in which a range is sorted.
    SortOrder {
        /// Unspecified, which ascends.
        None as "NONE" = 0,
        /// Lowest first.
        Ascend as "ASCEND" = 1,
        /// Highest first.
        Descend as "DESCEND" = 2,
    }

    /// The field by which a range is sorted.
    SortTarget {
        /// The key.
        Key as "KEY" = 0,
        /// The version.
        Version as "VERSION" = 1,
        /// The revision of creation.
        Create as "CREATE" = 2,
        /// The revision of the last change.
        Mod as "MOD" = 3,
        /// The value.
        Value as "VALUE" = 4,
    }

    /// The relation that a [`Compare`] requires.
    CompareResult {
        /// The field equals the operand.
        Equal as "EQUAL" = 0,
        /// The field is greater than the operand.
        Greater as "GREATER" = 1,
        /// The field is less than the operand.
        Less as "LESS" = 2,
        /// The field differs from the operand.
        NotEqual as "NOT_EQUAL" = 3,
    }

    /// The field that a [`Compare`] examines.
    CompareTarget {
        /// The version.
        Version as "VERSION" = 0,
        /// The revision of creation.
        Create as "CREATE" = 1,
        /// The revision of the last change.
        Mod as "MOD" = 2,
        /// The value.
        Value as "VALUE" = 3,
        /// The lease ID.
        Lease as "LEASE" = 4,
    }
}
