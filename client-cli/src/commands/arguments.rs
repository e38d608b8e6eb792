//! Flags that several commands have.

use std::time::Duration;

use clap::{Args, ValueEnum};

use super::duration;
use super::failure::Failure;
use crate::client::Client;
use crate::fence::Fence;
use crate::idempotency::IdempotencyKey;
use crate::kv::{Condition, Consistency};

/// How fresh a read is.
#[derive(Debug, Args)]
pub struct Freshness {
    /// How fresh the answer must be
    #[arg(long, value_enum, default_value_t)]
    pub consistency: Level,
    /// Take what the asked node has when that lacks no write older than this: 500ms, 2s
    #[arg(long, value_name = "DURATION", value_parser = duration::parse, conflicts_with = "consistency")]
    pub max_staleness: Option<Duration>,
}

/// What [`Freshness`] chooses from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub enum Level {
    /// Never older than any write that was acknowledged before the read began.
    #[default]
    Linearizable,
    /// What the asked node has, at once; it may be behind.
    Local,
}

impl Freshness {
    pub(crate) fn consistency(&self) -> Consistency {
        match (self.max_staleness, self.consistency) {
            (Some(time), _) => Consistency::MaxStaleness(time),
            (None, Level::Linearizable) => Consistency::Linearizable,
            (None, Level::Local) => Consistency::Local,
        }
    }
}

/// What makes a write safe to send again.
#[derive(Debug, Args)]
pub struct Idempotency {
    /// Names this write: repeated with the same key within ten minutes, it is applied once [default: a new
    /// key for each run, so that a lost answer is asked for again safely]
    #[arg(long, value_name = "KEY")]
    pub idempotency_key: Option<IdempotencyKey>,
}

impl Idempotency {
    /// The key that was given, or a new one.
    pub(crate) fn key(&self) -> IdempotencyKey {
        self.idempotency_key.clone().unwrap_or_else(IdempotencyKey::random)
    }
}

/// The lock that a write depends on.
#[derive(Debug, Args)]
pub struct Fencing {
    /// Write only while this lock is held with this fencing token [default: HEARTH_FENCE, set by `hearth lock`]
    #[arg(long, value_name = "LOCK/TOKEN")]
    pub fence: Option<Fence>,
}

impl Fencing {
    /// Returns `client` with the fence, if any. An empty variable means no fence, whereas an empty flag is an error.
    pub(crate) fn apply(&self, client: &Client) -> Result<Client, Failure> {
        let fence = match (&self.fence, std::env::var_os("HEARTH_FENCE")) {
            (Some(fence), _) => fence.clone(),
            (None, Some(text)) if !text.is_empty() => text.to_string_lossy().parse().map_err(|error| {
                Failure::Usage(format!("invalid value '{}' for HEARTH_FENCE: {error}", text.display()))
            })?,
            (None, _) => return Ok(client.clone()),
        };
        Ok(client.fenced(fence))
    }
}

/// Reads `7`, `"7"` as in an ETag, and `*`.
pub(crate) fn if_match(text: &str) -> Result<Condition, String> {
    if text == "*" {
        return Ok(Condition::Exists);
    }
    let digits = text.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')).unwrap_or(text);
    match digits.parse() {
        Ok(revision) if revision > 0 => Ok(Condition::Revision(revision)),
        _ => Err("expected a revision, or * for any".to_owned()),
    }
}

/// The name of a node, a token or a context, by the same rule as the nodes have it.
pub(crate) fn name(text: &str) -> Result<String, String> {
    let fits = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
    if (1..=64).contains(&text.len()) && text.chars().all(fits) {
        return Ok(text.to_owned());
    }
    Err("must be 1 to 64 letters, digits, dots, dashes and underscores".to_owned())
}

#[cfg(test)]
mod tests {
    use super::{if_match, name};
    use crate::kv::Condition;

    #[test]
    fn revisions_are_numbers_in_quotes_or_not() {
        assert_eq!(if_match("7"), Ok(Condition::Revision(7)));
        assert_eq!(if_match("\"7\""), Ok(Condition::Revision(7)));
        assert_eq!(if_match("*"), Ok(Condition::Exists));
        for wrong in ["", "0", "x", "\"7", "-1", "**"] {
            assert!(if_match(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn names_fit_into_lists_and_file_names() {
        for good in ["a", "n1", "node-1.example_x", &"a".repeat(64)] {
            assert_eq!(name(good).unwrap(), good);
        }
        for wrong in ["", "a b", "a/b", "é", &"a".repeat(65)] {
            assert!(name(wrong).is_err(), "{wrong}");
        }
    }
}
