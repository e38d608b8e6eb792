//! The limits of the store. The server enforces them, and clients can check their input before they
//! write.

/// Maximum length of a key or key prefix.
pub const KEY_BYTES_MAX: usize = 16 * 1024;
/// Maximum size of a value by default: 1.5 MiB, etcd's default limit for a request.
pub const VALUE_BYTES_MAX: usize = 1536 * 1024;
/// Maximum length of a content type.
pub const CONTENT_TYPE_BYTES_MAX: usize = 256;
/// Maximum length of the name of an age list, lock or token.
pub const NAME_BYTES_MAX: usize = 256;
/// Maximum length of the name of a session.
pub const SESSION_NAME_BYTES_MAX: usize = 256;
/// Maximum TTL of a key, in milliseconds (100 years). Also limits how long a response is cached
/// under an idempotency key.
pub const TTL_MS_MAX: u64 = 100 * 366 * 24 * 60 * 60 * 1000;
/// The prefix of the server's internal keys.
pub const RESERVED_PREFIX: &[u8] = crate::keys::INTERNAL_KEY_PREFIX.as_bytes();
/// Maximum length of an idempotency key.
pub const IDEMPOTENCY_KEY_BYTES_MAX: usize = 128;
/// Maximum number of keys and ranges that a closure transaction reads, if it also writes.
pub const TRANSACTION_READS_MAX: usize = 10_000;
/// Maximum number of keys and ranges that it writes.
pub const TRANSACTION_WRITES_MAX: usize = 10_000;
/// Maximum size of the keys and values in its commit. In Base64, they fit into an HTTP request.
pub const TRANSACTION_BYTES_MAX: usize = 4 << 20;
/// Maximum number of keys in the ranges that it deletes.
pub const TRANSACTION_DELETED_KEYS_MAX: u64 = 100_000;
/// Maximum size of the entries that one of its attempts reads.
pub const TRANSACTION_READ_BYTES_MAX: usize = 64 << 20;
/// Maximum number of rows in one step of whole-table work, while the cluster is idle.
pub const BULK_PAGE_ROWS_MAX: usize = 1000;
/// Size of the keys and values at which such a step ends.
pub const BULK_PAGE_BYTES_MAX: usize = 1 << 20;
