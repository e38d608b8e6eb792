//! An update that drops something which its type does not know. An older release must not, and any other
//! program gets a warning.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::{Code, Error};

/// Minimum time between the warnings about one type.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The time of the last warning about each type. A client has no `LogThrottle`, which is a server's.
static WARNED_AT: Mutex<BTreeMap<&str, Instant>> = Mutex::new(BTreeMap::new());

/// A changed column that had nested fields or variants which its type does not know.
pub(crate) struct DroppedFields {
    pub(crate) key: String,
    pub(crate) column: String,
    pub(crate) type_name: &'static str,
}

impl DroppedFields {
    /// Returns the error for an older release.
    pub(crate) fn refusal(&self) -> Error {
        let Self { key, column, type_name } = self;
        let detail = format!(
            "put: the column {column:?} of {key:?} has a nested field or variant that {type_name} does \
             not know, and a newer release has started. Nothing was changed. Deploy that release on this \
             node or, to drop the field, use `replace`"
        );
        Error::new(Code::InvalidBody, detail).misuse()
    }

    pub(crate) fn warn(self) {
        let Self { key, column, type_name } = self;
        let mut warned_at = WARNED_AT.lock();
        if warned_at.get(type_name).is_some_and(|at| at.elapsed() < WARNING_INTERVAL) {
            return;
        }
        warned_at.insert(type_name, Instant::now());
        drop(warned_at);
        tracing::warn!(
            key,
            column,
            "an update dropped nested fields or variants that {type_name} does not know, and others \
             may have too. For the earlier value, run hearth kv history KEY, and then hearth kv get KEY \
             --revision N. Deploy a version that knows them to every node before any version writes them"
        );
    }
}
