//! Bounds the depth of nested transactions, and of their results, while they are decoded.

use std::cell::Cell;

use serde::de::Error;
use serde::{Deserialize, Deserializer};

/// Maximum number of levels of transactions within a transaction.
pub const TXN_DEPTH_MAX: usize = 16;

/// Decodes a field through which a type contains itself. Without a limit, a small record could
/// overflow the stack before it is validated.
pub(super) fn deserialize<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
) -> Result<T, D::Error> {
    thread_local! {
        // Derived implementations cannot pass an argument to their fields.
        static DEPTH: Cell<usize> = const { Cell::new(0) };
    }
    let depth = DEPTH.get();
    if depth == TXN_DEPTH_MAX {
        return Err(D::Error::custom(format_args!(
            "transactions are nested more than {TXN_DEPTH_MAX} levels deep"
        )));
    }
    DEPTH.set(depth + 1);
    let decoded = T::deserialize(deserializer);
    DEPTH.set(depth);
    decoded
}
