//! The stored form of a session, and the changes that a request makes to it.

use std::collections::{BTreeSet, HashMap};

use serde::{Deserialize, Serialize};
use serde_json::Value;
use time::OffsetDateTime;
use tower_sessions_core::session::{Id, Record};

/// The entry of a [`Record`] that has its [`Origin`]. It is never stored.
const ORIGIN_ENTRY: &str = "hearth.origin";

type Entries = HashMap<String, Value>;

/// A [`Record`] without its ID. Sessions outlive deployments, so the fields are frozen.
#[derive(Serialize, Deserialize)]
pub(super) struct Row {
    pub(super) data: Entries,
    #[serde(with = "time::serde::rfc3339")]
    expires_at: OffsetDateTime,
    /// The last save that changed an entry.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    last_save: Option<Save>,
}

/// A save cannot update its record's [`Origin`]. If the request saves again, this tells it which entries
/// it has changed, and may since have changed back.
#[derive(Serialize, Deserialize)]
struct Save {
    load_id: u64,
    names: BTreeSet<String>,
}

/// The session that a record's entries were loaded from. `cycle_id` keeps it, and `flush` and `clear`
/// remove it along with those entries.
#[derive(Serialize, Deserialize)]
pub(super) struct Origin {
    /// The hash of the session's ID.
    pub(super) hash: String,
    /// Random, and so different for each request.
    pub(super) load_id: u64,
    data: Entries,
}

/// A record that a request wants to store.
pub(super) struct Change {
    pub(super) origin: Option<Origin>,
    pub(super) data: Entries,
    expires_at: OffsetDateTime,
}

impl Row {
    /// Returns whether the session has not expired. The leader deletes its key some time afterwards.
    pub(super) fn is_valid(&self) -> bool {
        self.expires_at > OffsetDateTime::now_utc()
    }

    pub(super) fn into_record(self, id: Id) -> Record {
        Record { id, data: self.data, expiry_date: self.expires_at }
    }
}

impl Origin {
    /// Notes in `record` that its entries are those of the session with this `hash`.
    pub(super) fn add_to(record: &mut Record, hash: String) -> serde_json::Result<()> {
        let origin = Self { hash, load_id: rand::random(), data: record.data.clone() };
        record.data.insert(ORIGIN_ENTRY.to_owned(), serde_json::to_value(origin)?);
        Ok(())
    }
}

impl Change {
    pub(super) fn new(record: &Record) -> serde_json::Result<Self> {
        let mut data = record.data.clone();
        let origin = data.remove(ORIGIN_ENTRY).map(serde_json::from_value).transpose()?;
        Ok(Self { origin, data, expires_at: record.expiry_date })
    }

    /// Returns a row with exactly the request's entries.
    pub(super) fn to_row(&self) -> Row {
        Row { data: self.data.clone(), expires_at: self.expires_at, last_save: None }
    }

    /// Returns `stored` with the entries that the request has set or removed. Returns `None` if that
    /// would bring back an entry that another request has removed, which may have been a logout.
    pub(super) fn apply(&self, mut stored: Row) -> Option<Row> {
        let Some(Origin { load_id, data: loaded, .. }) = &self.origin else {
            return Some(self.to_row());
        };
        let own_save = stored.last_save.take_if(|save| save.load_id == *load_id);
        let mut names = own_save.map_or_default(|save| save.names);
        for name in loaded.keys().chain(self.data.keys()) {
            let is_changed = loaded.get(name) != self.data.get(name);
            if is_changed && names.insert(name.clone()) {
                let was_removed = loaded.contains_key(name) && !stored.data.contains_key(name);
                if was_removed && self.data.contains_key(name) {
                    return None;
                }
            }
        }
        for name in &names {
            match self.data.get(name) {
                Some(value) => stored.data.insert(name.clone(), value.clone()),
                None => stored.data.remove(name),
            };
        }
        if !names.is_empty() {
            stored.last_save = Some(Save { load_id: *load_id, names });
        }
        Some(Row { expires_at: self.expires_at, ..stored })
    }
}
