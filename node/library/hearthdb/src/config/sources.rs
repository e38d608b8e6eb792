//! Tracks the source of each setting, so that errors can name it.

use std::collections::BTreeMap;

use crate::config::settings::{SECTIONS, split_section};

/// The source of a setting's value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Source {
    Flag,
    /// A method of `Config`.
    Code,
    /// An environment variable.
    EnvVariable(String),
    /// A file name and a line number, starting at 1.
    FileLine(String, usize),
}

/// The sources of all explicitly set keys. Any other key has its default value.
pub(crate) struct Sources {
    explicit: BTreeMap<String, Source>,
    /// See [`Settings::TABLES`](crate::settings::Settings::TABLES).
    tables: &'static [&'static str],
    /// The flags whose values no error may quote.
    pub(super) secret_flags: Vec<String>,
}

impl Sources {
    pub(crate) fn new(tables: &'static [&'static str], secret_flags: Vec<String>) -> Self {
        Self { explicit: BTreeMap::new(), tables, secret_flags }
    }

    pub(crate) fn insert(&mut self, id: &str, source: Source) {
        self.explicit.insert(id.to_owned(), source);
    }

    /// Returns whether the key with this field name was set explicitly.
    pub(crate) fn contains(&self, id: &str) -> bool {
        self.explicit.contains_key(id)
    }

    /// Returns a key's name as the user specified it: `--http-listen`, `HEARTH_HTTP_LISTEN` or
    /// `hearth.toml: line 3: http.listen`. For a key that was not set, returns its documented name.
    /// `key` may be a documented name or a field name.
    pub(crate) fn name_of(&self, key: &str) -> String {
        let id = key.replace('.', "_");
        match self.explicit.get(&id) {
            Some(Source::Flag) => format!("--{}", id.replace('_', "-")),
            Some(Source::EnvVariable(name)) => name.clone(),
            Some(Source::FileLine(file, line)) => {
                format!("{file}: line {line}: {}", documented_name(&id, self.tables))
            }
            Some(Source::Code) | None => documented_name(&id, self.tables),
        }
    }

    /// Returns the original source of a flag, because variables and file entries reach the parser
    /// as flags.
    pub(crate) fn name_of_flag(&self, flag: &str) -> String {
        let id = flag.trim_start_matches('-').replace('-', "_");
        match self.explicit.get(&id) {
            Some(Source::Code | Source::EnvVariable(_) | Source::FileLine(..)) => self.name_of(&id),
            Some(Source::Flag) | None => flag.to_owned(),
        }
    }
}

/// Returns a field's documented name, such as `raft.heartbeat_interval` for
/// `raft_heartbeat_interval`.
pub(crate) fn documented_name(id: &str, tables: &[&str]) -> String {
    // These are top-level keys, like their `peer_` counterparts.
    if ["http_listen", "http_advertise"].contains(&id) {
        return id.to_owned();
    }
    for table in tables {
        if let Some(key) = id.strip_prefix(&format!("{}_", table.replace('.', "_"))) {
            return format!("{table}.{key}");
        }
    }
    split_section(id)
        .map_or_else(|| id.to_owned(), |(index, key)| format!("{}.{key}", SECTIONS[index]))
}
