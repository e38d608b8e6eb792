//! Roles and key prefixes granted to an authenticated client.

pub(crate) use hearth_api::tokens::Role;
use hearth_raft::KeyRange;
use serde::{Deserialize, Serialize};

/// A client's name and permissions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Grant {
    /// Human-readable name, also used in logs.
    pub(crate) name: String,
    pub(crate) role: Role,
    /// Prefixes of the keys and names that the client may access. If empty, it may access all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) prefixes: Vec<String>,
}

impl Grant {
    /// Returns whether the grant covers `key` and everything that starts with it.
    pub(crate) fn covers(&self, key: &str) -> bool {
        self.prefixes.is_empty()
            || self.prefixes.iter().any(|prefix| key.starts_with(prefix.as_str()))
    }

    /// Returns whether the grant covers every key that `range` could contain.
    pub(crate) fn covers_range(&self, range: &KeyRange) -> bool {
        self.prefixes.is_empty()
            || self.prefixes.iter().any(|prefix| KeyRange::prefix(prefix).includes(range))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn roles_are_ordered_and_round_trip() {
        assert!(Role::Read < Role::Write && Role::Write < Role::Admin);
        for role in [Role::Read, Role::Write, Role::Admin] {
            assert_eq!(role.to_string().parse(), Ok(role));
            assert_eq!(serde_json::to_string(&role).unwrap(), format!("\"{role}\""));
        }
        assert_eq!("Admin".parse::<Role>(), Err(()));
    }

    #[test]
    fn prefixes_cover_matching_keys() {
        let grant = |prefixes: &[&str]| Grant {
            name: "a".to_owned(),
            role: Role::Read,
            prefixes: prefixes.iter().map(|prefix| (*prefix).to_owned()).collect(),
        };
        assert!(grant(&[]).covers(""));
        let app = grant(&["app/", "lib/"]);
        for (key, is_covered) in
            [("app/", true), ("lib/x", true), ("app", false), ("", false), ("xapp/", false)]
        {
            assert_eq!(app.covers(key), is_covered, "{key}");
            assert_eq!(app.covers_range(&KeyRange::prefix(key)), is_covered, "{key}");
        }
        for (start, end, is_covered) in [
            ("app/", Some("app0"), true),
            ("lib/a", Some("lib/b"), true),
            ("app/", Some("app0\0"), false),
            ("app", Some("app/b"), false),
            ("app/a", Some("lib/b"), false),
            ("lib/a", None, false),
        ] {
            let (start, end) = (start.into(), end.map(Into::into));
            let range = KeyRange { start, end };
            assert_eq!(app.covers_range(&range), is_covered, "{range:?}");
        }
    }
}
