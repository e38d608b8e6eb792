//! Authorization: a principal's [`Role`] selects the endpoints, and its permissions the keys. The
//! permissions of a token follow from its prefixes, and those of a user from its named roles.

pub(crate) use hearth_api::tokens::Role;
use hearth_raft::{KeyRange, Permission};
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
    /// Returns the permissions on keys, or `None` if the role applies to all keys.
    pub(crate) fn permissions(&self) -> Option<Vec<Permission>> {
        let can_write = self.role >= Role::Write;
        let permit = |it| Permission { range: KeyRange::prefix(it), can_read: true, can_write };
        (!self.prefixes.is_empty()).then(|| self.prefixes.iter().map(permit).collect())
    }
}

/// Returns whether `permissions` together allow `access`, which is `Read` or `Write`, to every key
/// that `range` could contain.
pub(crate) fn covers(permissions: &[Permission], access: Role, range: &KeyRange) -> bool {
    let allows = |it: &&Permission| if access == Role::Read { it.can_read } else { it.can_write };
    // No key is empty.
    let mut next: &[u8] = if range.start.is_empty() { b"\0" } else { &range.start };
    while let Some(found) = permissions.iter().filter(allows).find(|it| it.range.contains(next)) {
        match &found.range.end {
            Some(end) if range.end.as_ref().is_none_or(|needed| end < needed) => next = end,
            _ => return true,
        }
    }
    false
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
        assert_eq!(grant(&[]).permissions(), None);
        let app = grant(&["app/", "lib/", "y", "z"]).permissions().unwrap();
        for (key, is_covered) in
            [("app/", true), ("lib/x", true), ("app", false), ("", false), ("xapp/", false)]
        {
            assert!(!covers(&app, Role::Write, &KeyRange::single(key)), "{key}");
            assert_eq!(covers(&app, Role::Read, &KeyRange::prefix(key)), is_covered, "{key}");
        }
        for (start, end, is_covered) in [
            ("app/", Some("app0"), true),
            ("lib/a", Some("lib/b"), true),
            ("app/", Some("app0\0"), false),
            ("app", Some("app/b"), false),
            ("app/a", Some("lib/b"), false),
            ("lib/a", None, false),
            ("ya", Some("zb"), true),
        ] {
            let (start, end) = (start.into(), end.map(Into::into));
            let range = KeyRange { start, end };
            assert_eq!(covers(&app, Role::Read, &range), is_covered, "{range:?}");
        }
    }
}
