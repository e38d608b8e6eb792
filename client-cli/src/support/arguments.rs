//! Flags shared by several commands.

use std::time::Duration;

use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use clap::{Args, ValueEnum};
use hearth_client::client::Client;
use hearth_client::fence::Fence;
use hearth_client::idempotency::IdempotencyKey;
use hearth_client::kv::{Condition, Consistency};
use hearth_client::tokens::Role;

use super::duration;
use super::failure::Failure;

/// Read consistency options.
#[derive(Debug, Args)]
pub struct ConsistencyArgs {
    /// Read consistency level
    #[arg(long, value_enum, default_value_t)]
    pub consistency: ConsistencyLevel,
    /// Read the node's local state if it is at most this stale, e.g. 500ms or 2s
    #[arg(
        long,
        value_name = "DURATION",
        value_parser = duration::parse,
        conflicts_with = "consistency"
    )]
    pub max_staleness: Option<Duration>,
}

/// Consistency levels accepted by [`ConsistencyArgs`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub enum ConsistencyLevel {
    /// Include every write that was acknowledged before the read started.
    #[default]
    Linearizable,
    /// Read the node's local state immediately. The result may be stale.
    Local,
}

impl ConsistencyArgs {
    pub(crate) fn consistency(&self) -> Consistency {
        match (self.max_staleness, self.consistency) {
            (Some(time), _) => Consistency::MaxStaleness(time),
            (None, ConsistencyLevel::Linearizable) => Consistency::Linearizable,
            (None, ConsistencyLevel::Local) => Consistency::Local,
        }
    }
}

/// Selects keys by prefix or by range.
#[derive(Debug, Args)]
pub struct KeyRangeArgs {
    /// Key prefix [default: all keys]
    #[arg(default_value = "", hide_default_value = true)]
    pub prefix: String,
    /// First key of a range, inclusive. Replaces the prefix
    #[arg(long, value_name = "KEY", conflicts_with = "prefix")]
    pub start: Option<String>,
    /// End of a range, exclusive. Replaces the prefix
    #[arg(long, value_name = "KEY", conflicts_with = "prefix")]
    pub end: Option<String>,
}

/// Options that make a write safe to retry.
#[derive(Debug, Args)]
pub struct IdempotencyArgs {
    /// Idempotency key. Writes repeated with the same key within ten minutes are applied only once
    /// [default: a random key per invocation, which makes automatic retries safe]
    #[arg(long, value_name = "KEY")]
    pub idempotency_key: Option<IdempotencyKey>,
}

impl IdempotencyArgs {
    /// Returns the given key, or a random one.
    pub(crate) fn key_or_random(&self) -> IdempotencyKey {
        self.idempotency_key.clone().unwrap_or_else(IdempotencyKey::random)
    }
}

/// Options that make a write conditional on holding a lock.
#[derive(Debug, Args)]
pub struct FenceArgs {
    /// Write only while this lock is held with this fencing token [default: HEARTH_FENCE, set by
    /// `hearth lock`]
    #[arg(long, value_name = "LOCK/TOKEN")]
    pub fence: Option<Fence>,
}

impl FenceArgs {
    /// Returns whether `--fence` or `HEARTH_FENCE` specifies a fence.
    pub(crate) fn is_set(&self) -> bool {
        self.fence.is_some()
            || std::env::var_os("HEARTH_FENCE").is_some_and(|text| !text.is_empty())
    }

    /// Returns a copy of `client` that sends the fence, if any. An empty `HEARTH_FENCE` means no
    /// fence, whereas an empty `--fence` is an error.
    pub(crate) fn fenced_client(&self, client: &Client) -> Result<Client, Failure> {
        let fence = match (&self.fence, std::env::var_os("HEARTH_FENCE")) {
            (Some(fence), _) => fence.clone(),
            (None, Some(text)) if !text.is_empty() => {
                text.to_string_lossy().parse().map_err(|error| {
                    Failure::Usage(format!(
                        "invalid value '{}' for HEARTH_FENCE: {error}",
                        text.display()
                    ))
                })?
            }
            (None, _) => return Ok(client.clone()),
        };
        Ok(client.fenced(fence))
    }
}

/// Parses an `If-Match` value: `7`, `"7"` as in an ETag, or `*`.
pub(crate) fn if_match(text: &str) -> Result<Condition, String> {
    if text == "*" {
        return Ok(Condition::Exists);
    }
    let digits = text.strip_circumfix('"', '"').unwrap_or(text);
    match digits.parse() {
        Ok(revision) if revision > 0 => Ok(Condition::Revision(revision)),
        _ => Err("expected a revision, or * to match any revision".to_owned()),
    }
}

/// Validates the name of a node, token or context, using the same rule as the server.
pub(crate) fn name(text: &str) -> Result<String, String> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
    if (1..=64).contains(&text.len()) && text.chars().all(is_allowed) {
        return Ok(text.to_owned());
    }
    Err("must be 1 to 64 letters, digits, dots, dashes or underscores".to_owned())
}

/// Returns the parser for `--role`.
pub(crate) fn role_parser() -> impl TypedValueParser<Value = Role> {
    let roles = [
        PossibleValue::new("read")
            .help("Read, list and watch keys and age lists, and run computations"),
        PossibleValue::new("write").help("All read permissions, plus modifying keys and age lists"),
        PossibleValue::new("admin").help(
            "All write permissions, plus managing the cluster and its tokens, and reading its logs",
        ),
    ];
    PossibleValuesParser::new(roles).try_map(|name| name.parse().map_err(|()| "unknown role"))
}

#[cfg(test)]
mod tests {
    use hearth_client::kv::Condition;

    use super::{if_match, name};

    #[test]
    fn parses_quoted_and_unquoted_revisions() {
        assert_eq!(if_match("7"), Ok(Condition::Revision(7)));
        assert_eq!(if_match("\"7\""), Ok(Condition::Revision(7)));
        assert_eq!(if_match("*"), Ok(Condition::Exists));
        for invalid in ["", "0", "x", "\"7", "-1", "**"] {
            assert!(if_match(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn validates_names() {
        for valid in ["a", "n1", "node-1.example_x", &"a".repeat(64)] {
            assert_eq!(name(valid).unwrap(), valid);
        }
        for invalid in ["", "a b", "a/b", "é", &"a".repeat(65)] {
            assert!(name(invalid).is_err(), "{invalid}");
        }
    }
}
