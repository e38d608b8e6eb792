//! `hearth kv delete`

use clap::ArgGroup;
use hearth_client::client::Client;
use hearth_client::error::Code;
use hearth_client::kv;
use hearth_client::kv::Condition;
use hearth_client::list::ListOptions;
use hearthdb_model::limits::TRANSACTION_DELETED_KEYS_MAX;
use serde::Serialize;

use super::format::format_key_count;
use super::revert::plan::find_scope_problem;
use crate::support::arguments::{FenceArgs, IdempotencyArgs, if_match};
use crate::support::confirm::confirm;
use crate::support::failure::Failure;
use crate::support::next_command::next_command;
use crate::support::output::Output;
use crate::support::paged_delete::{Deletion, delete_in_pages};
use crate::support::progress::with_spinner;

/// Deletes a key, or atomically deletes all keys with a prefix.
#[derive(Debug, clap::Args)]
#[command(override_usage = "hearth kv delete [OPTIONS] <KEY | --prefix <PREFIX>>")]
#[command(
    after_help = "Exits with code 3 if the key does not exist. A prefix that matches no keys is \
        not an error.\n\
        With -o json: {\"key\",\"deleted\":true,\"revision\"}, or with --prefix \
        {\"prefix\",\"deleted\",\"revision\"}, where deleted is the number of keys."
)]
#[command(group(ArgGroup::new("which").required(true).args(["key", "prefix"])))]
pub struct Delete {
    /// Key to delete
    pub key: Option<String>,
    /// Delete all keys with this prefix, after confirmation
    #[arg(long)]
    pub prefix: Option<String>,
    /// Skip the confirmation prompt
    #[arg(long)]
    pub yes: bool,
    /// Delete the prefix in pages, which is not atomic, but has no limit of 100,000 keys
    #[arg(long, conflicts_with_all = ["key", "idempotency_key"])]
    pub paged: bool,
    /// Delete the prefix even if `hearth kv revert` could not restore its keys
    #[arg(long, conflicts_with = "key")]
    pub no_undo: bool,
    /// Delete only if the key has this revision; `*` matches any existing key
    #[arg(long, value_name = "REVISION", value_parser = if_match, conflicts_with = "prefix")]
    pub if_match: Option<Condition>,
    #[command(flatten)]
    idempotency: IdempotencyArgs,
    #[command(flatten)]
    fencing: FenceArgs,
}

#[derive(Serialize)]
struct DeleteOutput<'a> {
    key: &'a str,
    deleted: bool,
    revision: u64,
}

#[derive(Serialize)]
struct DeletePrefixOutput<'a> {
    prefix: &'a str,
    deleted: u64,
    revision: u64,
}

impl Delete {
    /// Deletes the key or prefix and prints the result.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let client = &self.fencing.fenced_client(client)?;
        match (&self.key, &self.prefix) {
            (Some(key), _) => self.delete_key(key, client, output).await,
            (None, Some(prefix)) => self.delete_prefix(prefix, client, output).await,
            (None, None) => Err(Failure::Usage("a key or --prefix is required".to_owned())),
        }
    }

    async fn delete_key(
        &self,
        key: &str,
        client: &Client,
        output: &mut Output<'_>,
    ) -> Result<(), Failure> {
        let options = kv::DeleteOptions {
            only_if: self.if_match,
            idempotency_key: Some(self.idempotency.key_or_random()),
        };
        let Some(revision) = client.kv_delete(key, &options).await? else {
            return Err(Failure::KeyNotFound(key.to_owned()));
        };
        output.json_or_line(
            &DeleteOutput { key, deleted: true, revision },
            &format!("deleted, revision {revision}"),
        )
    }

    async fn delete_prefix(
        &self,
        prefix: &str,
        client: &Client,
        output: &mut Output<'_>,
    ) -> Result<(), Failure> {
        if prefix.is_empty() {
            return Err(Failure::Usage("the prefix must not be empty".to_owned()));
        }
        let is_undoable = !self.no_undo && require_undoable(prefix, client, output).await?;
        if !self.yes {
            confirm(&delete_prompt(prefix, client).await?)?;
        }
        let Deletion { keys, first_revision, last_revision: revision } = if self.paged {
            delete_in_pages(client, prefix, output).await?
        } else {
            with_spinner("deleting", self.delete_atomically(prefix, client)).await?
        };
        output.json_or_line(
            &DeletePrefixOutput { prefix, deleted: keys, revision },
            &format!("deleted {}, revision {revision}", format_key_count(keys)),
        )?;
        if is_undoable && keys > 0 && find_scope_problem(prefix).is_none() {
            output.flush()?;
            let period = format!("--to {} --until {revision}", first_revision.saturating_sub(1));
            let command = next_command("hearth kv revert", &[prefix], &period);
            let others = match first_revision == revision {
                true => "",
                false => ", and any other writes under the prefix while it ran",
            };
            output.note(&format!("to undo this delete{others}: {command}"));
        }
        Ok(())
    }

    async fn delete_atomically(&self, prefix: &str, client: &Client) -> Result<Deletion, Failure> {
        match client.kv_delete_prefix(prefix, Some(&self.idempotency.key_or_random())).await {
            Ok(result) => Ok(Deletion {
                keys: result.deleted,
                first_revision: result.revision,
                last_revision: result.revision,
            }),
            Err(error) if error.has_code(Code::PrefixTooLarge) => Err(Failure::Failed(format!(
                "nothing was deleted: {prefix:?} has more keys than can be deleted atomically: \
                 {TRANSACTION_DELETED_KEYS_MAX}, or fewer if they are long or have over two indexes. \
                 Pass --paged"
            ))),
            Err(error) => Err(error.into()),
        }
    }
}

/// Fails if a revert could not restore the keys. Warns and returns `false` if the node cannot tell.
async fn require_undoable(
    prefix: &str,
    client: &Client,
    output: &mut Output<'_>,
) -> Result<bool, Failure> {
    let keys = ListOptions { prefix: prefix.to_owned(), ..ListOptions::default() };
    match with_spinner("checking the history", client.kv_range_history(&keys)).await {
        Ok(history) if history.is_delete_undoable || history.keys == 0 => Ok(true),
        Ok(history) if history.binary_keys > 0 => Err(Failure::Usage(format!(
            "nothing was deleted: {prefix:?} has keys that are not UTF-8 ({}), so `hearth kv revert` \
             could not undo the delete. Save a copy with `hearth backup save`, then pass --no-undo",
            history.binary_keys
        ))),
        Ok(history) => Err(Failure::Usage(format!(
            "nothing was deleted: the history cannot keep the {} under {prefix:?}, so the delete \
             could not be undone. Save a copy with `hearth kv export`, then pass --no-undo",
            format_key_count(history.keys)
        ))),
        // A proxy may not offer the route, and a user may have only write permission.
        Err(error) if error.has_code(Code::NotFound) || error.has_code(Code::Forbidden) => {
            output.note(&format!("cannot check whether this delete can be undone: {error}"));
            Ok(false)
        }
        Err(error) => Err(error.into()),
    }
}

/// Builds a prompt such as `Delete the 3 keys that begin with "a/"?`.
async fn delete_prompt(prefix: &str, client: &Client) -> Result<String, Failure> {
    let list = ListOptions {
        prefix: prefix.to_owned(),
        page_keys_max: Some(1),
        count: true,
        ..ListOptions::default()
    };
    let count = client.kv_list(&list).await?.count.ok_or_else(|| {
        Failure::Failed("the node returned no count: pass --yes to delete anyway".to_owned())
    })?;
    let verb = if count == 1 { "begins" } else { "begin" };
    let count = format_key_count(count);
    Ok(format!("Delete the {count} that {verb} with {prefix:?}?"))
}
