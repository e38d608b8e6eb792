//! `hearth kv txn`

use std::path::PathBuf;

use hearth_client::client::Client;
use hearth_client::txn;
use hearth_client::txn::{TxnOpResult, TxnResponse};

use super::format::preview_value;
use crate::support::arguments::{FenceArgs, IdempotencyArgs};
use crate::support::failure::Failure;
use crate::support::input::read_text_input;
use crate::support::output::{Format, Output};

/// Applies several operations atomically: those in `then` if all conditions in `if` hold, otherwise
/// those in `else`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
The transaction is a JSON object. Every part is optional:

  {\"if\":   [{\"key\":\"lock\",\"exists\":false}, {\"key\":\"mode\",\"text\":\"on\"}],
   \"then\": [{\"op\":\"put\",\"key\":\"lock\",\"text\":\"me\",\"ttl\":\"30s\"}, {\"op\":\"add\",\
    \"key\":\"visits\"}],
   \"else\": [{\"op\":\"get\",\"key\":\"lock\"}]}

A condition has a key and one of exists (true or false), revision, version (for both, 0 means \
that the key is absent), text, value (base64), or token (the key names a lock that is held with \
this fencing token). Alternatively, it has only unchanged, an object with a range (any of prefix, \
start and end) and the revision and count of its listing. The operations are put \
(key, text or value, optional content_type, optional ttl, session or keep_expiry), delete (key), \
delete_range (a range), get (key), touch (key, ttl) and add \
(key, optional by, default 1; optional ttl for a new key; optional min and max; the value is a \
decimal 64-bit integer). Each operation sees the effects of earlier \
ones. The limit is 10,000 operations and 10,000 conditions.

The command succeeds even if `else` was applied. With -o json: {\"succeeded\",\"revision\",\
\"results\":[{\"op\",\"key\",…}]}, with values in base64.")]
pub struct Txn {
    /// File containing the transaction; `-` reads from stdin
    #[arg(default_value = "-")]
    pub file: PathBuf,
    #[command(flatten)]
    idempotency: IdempotencyArgs,
    #[command(flatten)]
    fencing: FenceArgs,
}

impl Txn {
    /// Reads and validates the transaction, applies it, and prints the results.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let client = &self.fencing.fenced_client(client)?;
        let txn =
            txn::Txn::parse(read_text_input(&self.file)?.as_bytes()).map_err(Failure::Usage)?;
        let response = client.txn(&txn, Some(&self.idempotency.key_or_random())).await?;
        if output.format == Format::Json {
            return output.json(&response);
        }
        output.line(&summary(&response))?;
        if response.results.is_empty() {
            return Ok(());
        }
        output.table(["OP", "KEY", "RESULT"], response.results.iter().map(row).collect())
    }
}

fn summary(response: &TxnResponse) -> String {
    let branch = if response.succeeded {
        "conditions met: applied `then`"
    } else {
        "conditions not met: applied `else`"
    };
    format!("{branch}, revision {}", response.revision)
}

fn row(op_result: &TxnOpResult) -> [String; 3] {
    let (op, key, result) = match op_result {
        TxnOpResult::Put { key, created: true } => ("put", key, "created".to_owned()),
        TxnOpResult::Put { key, created: false } => ("put", key, "updated".to_owned()),
        TxnOpResult::Delete { key, deleted: true } => ("delete", key, "deleted".to_owned()),
        TxnOpResult::Delete { key, .. } => ("delete", key, "no such key".to_owned()),
        TxnOpResult::Get { key, record: None, .. } => ("get", key, "no such key".to_owned()),
        TxnOpResult::Add { key, result } => ("add", key, result.to_string()),
        TxnOpResult::Get { key, record: Some(stored), .. } => {
            let value = stored.value.as_ref().map_or(&[][..], |value| &value.0);
            ("get", key, format!("revision {}: {}", stored.revision, preview_value(value)))
        }
        TxnOpResult::DeleteRange { deleted } => {
            ("delete_range", &String::new(), format!("{deleted} deleted"))
        }
        TxnOpResult::Touch { key } => ("touch", key, "renewed".to_owned()),
    };
    [op.to_owned(), key.clone(), result]
}
