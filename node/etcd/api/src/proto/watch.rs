//! Messages of watch streams.

use bytes::Bytes;

use crate::declare::{enums, messages, oneofs};
use crate::limits;
use crate::proto::kv::{KeyValue, ResponseHeader};

messages! {
    /// A message from the client on a watch stream.
    WatchRequest limited by limits::WATCH {
        /// The command.
        request: oneof WatchCommand = "1, 2, 3",
    }

    /// Adds a watch to the stream.
    WatchCreateRequest limited by limits::WATCH_CREATE {
        /// First key of the range.
        key: bytes = 1,
        /// End of the range.
        range_end: bytes = 2,
        /// First revision to report, or 0 for future changes only.
        start_revision: int64 = 3,
        /// Sends periodic responses without events while the range is idle.
        progress_notify: bool = 4,
        /// Kinds of events to omit.
        filters: repeated enum FilterType = 5,
        /// Adds the previous state of the key to each event.
        prev_kv: bool = 6,
        /// ID for the watch, or 0 to let the server choose.
        watch_id: int64 = 7,
        /// Allows a large response to be split.
        fragment: bool = 8,
    }

    /// Removes a watch from the stream.
    WatchCancelRequest {
        /// ID of the watch.
        watch_id: int64 = 1,
    }

    /// Requests the revision up to which all watches of the stream have received their events.
    WatchProgressRequest {}

    /// A message from the server on a watch stream.
    WatchResponse {
        /// The responding member and its revision.
        header: ResponseHeader = 1,
        /// ID of the watch, or -1 if the message concerns no single watch.
        watch_id: int64 = 2,
        /// Whether this is the response to a [`WatchCreateRequest`].
        created: bool = 3,
        /// Whether the watch has ended.
        canceled: bool = 4,
        /// Oldest revision that can be watched, if compaction ended the watch.
        compact_revision: int64 = 5,
        /// The reason for a refusal or cancellation.
        cancel_reason: string = 6,
        /// Whether the next message continues this one.
        fragment: bool = 7,
        /// Changes, in revision order.
        events: repeated Event = 11,
    }

    /// A change to one key.
    Event {
        /// Whether the key was written or deleted.
        kind as "type": enum EventType = 1,
        /// New state of the key. A deletion has only `key` and `mod_revision`.
        kv: KeyValue = 2,
        /// Previous state of the key, if it existed and was requested.
        prev_kv: KeyValue = 3,
    }
}

oneofs! {
    /// The content of a [`WatchRequest`].
    WatchCommand {
        /// Adds a watch.
        Create(WatchCreateRequest) as "create_request": [message] = 1,
        /// Removes a watch.
        Cancel(WatchCancelRequest) as "cancel_request": [message] = 2,
        /// Requests the progress of the stream.
        Progress(WatchProgressRequest) as "progress_request": [message] = 3,
    }
}

enums! {
    /// The kind of an [`Event`].
    EventType {
        /// The key was written.
        Put as "PUT" = 0,
        /// The key was deleted.
        Delete as "DELETE" = 1,
    }

    /// A kind of event that a watch omits.
    FilterType {
        /// Omits writes.
        NoPut as "NOPUT" = 0,
        /// Omits deletions.
        NoDelete as "NODELETE" = 1,
    }
}
