//! The requests that delay other clients most.

use super::api::{BATCH_OPERATIONS_MAX, Request, put_operations};

/// Size of an ordinary value.
pub const SMALL_VALUE_BYTES: usize = 64;
/// Maximum number of keys in a prefix delete.
const PREFIX_DELETE_KEYS_MAX: usize = 100_000;
/// Maximum number of operations in a transaction.
const TXN_OPERATIONS_MAX: usize = 128;
const MIB: usize = 1 << 20;

/// One row of the results.
#[derive(Clone)]
pub struct Scenario {
    pub name: &'static str,
    /// Number of keys to write under `data/` before each request.
    pub keys: usize,
    pub request: Request,
    /// Expected status of the request.
    pub status: u16,
}

impl Scenario {
    fn new(name: &'static str, request: Request) -> Self {
        Self { name, keys: 0, request, status: 200 }
    }
}

/// Ordinary puts.
pub fn baseline() -> Scenario {
    Scenario::new("baseline", put(SMALL_VALUE_BYTES))
}

/// All scenarios except the baseline.
pub fn all() -> Vec<Scenario> {
    // These bodies are just under 4 MiB.
    let large_puts = |count| put_operations(0..count, 4 * MIB / count - 50);
    let too_many = vec![r#"{"op":"get","key":"data/0"}"#; 149_000].join(",");
    vec![
        Scenario::new("put-1mib", put(MIB)),
        // The largest put that is not paced.
        Scenario::new("put-unpaced", put(MIB / 2)),
        Scenario::new("txn-write-4mib", Request::txn(&large_puts(TXN_OPERATIONS_MAX))),
        Scenario::new("batch-write-4mib", Request::batch(&large_puts(BATCH_OPERATIONS_MAX))),
        Scenario { status: 413, ..Scenario::new("batch-too-many", Request::batch(&too_many)) },
        Scenario {
            keys: PREFIX_DELETE_KEYS_MAX,
            ..Scenario::new("prefix-delete-largest", Request::delete("v1/kv?prefix=data/"))
        },
    ]
}

fn put(value_bytes: usize) -> Request {
    Request::put("v1/kv/data/0", "v".repeat(value_bytes))
}
