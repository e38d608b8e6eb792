//! An update that drops something which its type does not know. It fails if a later release may know that.
//! Otherwise it gets a warning.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::schema::TableNames;
use crate::{Code, Error, Result};

/// Minimum time between the warnings about one type.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The time of the last warning about each type. A client has no `LogThrottle`, which is a server's.
static WARNED_AT: Mutex<BTreeMap<&str, Instant>> = Mutex::new(BTreeMap::new());

/// The releases of this program that are newer than this one, even if they have been rolled back.
#[derive(Debug, Clone, Default)]
pub struct LaterReleases {
    /// What each knows. A release may know anything about a table that is missing.
    pub names: Arc<[TableNames]>,
    /// Whether the operator lets this release overwrite what they have stored.
    pub is_forced: bool,
}

impl LaterReleases {
    /// Fails unless it is certain that none of them knows what is dropped.
    pub(crate) fn check(&self, losses: &[DroppedFields]) -> Result<()> {
        let may_be_known =
            |loss: &&DroppedFields| self.names.iter().any(|it| loss.may_be_known_to(it));
        match losses.iter().find(may_be_known) {
            Some(loss) if !self.is_forced => Err(loss.refusal()),
            _ => Ok(()),
        }
    }
}

/// A part of a stored column. A path has the names of fields, without indexes and the keys of maps.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Dropped {
    Field(Vec<String>),
    /// A string, which may be the name of a variant.
    Text {
        path: Vec<String>,
        text: String,
    },
    Other,
}

/// A changed column that had nested fields or variants which its type does not know.
pub(crate) struct DroppedFields {
    pub(crate) key: String,
    pub(crate) column: String,
    pub(crate) type_name: &'static str,
    pub(crate) parts: BTreeSet<Dropped>,
}

impl DroppedFields {
    fn may_be_known_to(&self, release: &TableNames) -> bool {
        let table = release.iter().find(|(prefix, _)| self.key.starts_with(*prefix));
        let Some((_, names)) = table else { return true };
        !self.parts.iter().all(|part| match part {
            Dropped::Field(path) => names.lacks(path, None),
            Dropped::Text { path, text } => names.lacks(path, Some(text)),
            Dropped::Other => false,
        })
    }

    fn refusal(&self) -> Error {
        let Self { key, column, type_name, .. } = self;
        let detail = format!(
            "put: the column {column:?} of {key:?} has a nested field or variant that {type_name} does \
             not know, and that a newer release may know. Nothing was changed. Deploy that release on \
             this node. To drop the field, use `replace`, or give this release a higher version"
        );
        Error::new(Code::InvalidBody, detail).misuse()
    }

    pub(crate) fn warn(self) {
        let Self { key, column, type_name, .. } = self;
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
