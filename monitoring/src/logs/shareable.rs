//! The form of a log line for the diagnostic bundle, which has no key, value or secret.
//!
//! Any text in a line may quote users' data, so a part is omitted unless a rule here permits it:
//!
//! | A line of | Keeps |
//! |---|---|
//! | Any code | Its time, level, target, node and place in the source |
//! | Hearth | Also its numbers, its [`NAME_FIELDS`], and its message up to the first text that is not compiled into the program |
//! | The [`DATA_FREE_MODULES`], at `info` or above | All of its own fields |
//!
//! The fields of enclosing spans are never kept, because an application chooses their names.

use std::fmt::{self, Write};

use serde_json::Value;
use tracing::field::{Field, Visit};
use tracing::{Event, Level};

use super::fields::Fields;
use crate::sys;

/// Stands for omitted text.
const OMITTED: &str = "…";

/// The modules, with their submodules, that handle only addresses, members, files and settings.
const DATA_FREE_MODULES: [&str; 11] = [
    "hearth::config",
    "hearthdb_io",
    "hearthdb_raft::clock",
    "hearthdb_raft::membership",
    "hearthdb_raft::store::failover",
    "hearthdb_raft::transport",
    "hearthdb_server::connections::bind",
    "hearthdb_server::connections::listener",
    "hearthdb_server::security",
    "hearthdb_storage::disk",
    "hearthdb_storage::log",
];

/// The fields in which Hearth logs a duration, or the name of a member, file, route or declaration.
const NAME_FIELDS: [&str; 21] = [
    "action",
    "backfill",
    "cluster_id",
    "duration",
    "file",
    "http",
    "index",
    "leader",
    "location",
    "member",
    "node",
    "path",
    "peer",
    "queue",
    "result",
    "route",
    "schedule",
    "successor",
    "timeout",
    "took",
    "version",
];

/// Returns the shareable part of `fields`, which are those of `event` itself.
pub(super) fn select(event: &Event<'_>, fields: &Fields) -> Fields {
    let metadata = event.metadata();
    // Unlike the target, the module is not the caller's choice.
    let module = metadata.module_path().unwrap_or_default();
    let is_within = |outer: &str| {
        module.strip_prefix(outer).is_some_and(|rest| rest.is_empty() || rest.starts_with("::"))
    };
    let is_own = is_within("hearth") || is_within("hearthd") || module.starts_with("hearthdb_");
    // Debug lines quote whole responses.
    let is_data_free =
        *metadata.level() <= Level::INFO && DATA_FREE_MODULES.into_iter().any(is_within);

    let mut selected = Fields::default();
    for (name, value) in fields.iter().filter(|_| is_own) {
        if is_data_free || !value.is_string() || NAME_FIELDS.contains(&name) {
            selected.set_default(name, value);
        } else if name == "message" {
            let mut message = LiteralPrefix::default();
            event.record(&mut message);
            selected.set_default(name, &Value::String(message.0));
        } else {
            selected.set_default(name, &OMITTED.into());
        }
    }
    if let Some(line) = metadata.line() {
        selected.set_default("source", &format!("{module}:{line}").into());
    }
    selected
}

/// The beginning of a message that consists of the program's string literals.
#[derive(Default)]
struct LiteralPrefix(String);

impl Write for LiteralPrefix {
    fn write_str(&mut self, part: &str) -> fmt::Result {
        if !part.is_empty() && !sys::is_literal(part) {
            return Err(fmt::Error);
        }
        self.0.push_str(part);
        Ok(())
    }
}

impl Visit for LiteralPrefix {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        if field.name() == "message" && write!(self, "{value:?}").is_err() {
            self.0.push_str(OMITTED);
        }
    }
}
