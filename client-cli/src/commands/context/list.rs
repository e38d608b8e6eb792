//! `hearth context list`

use std::path::{Path, PathBuf};

use serde::Serialize;

use crate::support::context_file::{Context, Contexts};
use crate::support::failure::Failure;
use crate::support::output::{Format, Output, redact};

/// Lists all contexts. An asterisk marks the current one.
#[derive(Debug, clap::Args)]
#[command(after_help = "With -o json: \
        [{\"name\",\"current\",\"endpoints\":[],\"no_discovery\",\"ca\",\"cert\",\"key\",\
        \"token_file\",\"user\",\"password_file\"}]. Unset fields are omitted.")]
pub struct List {}

#[derive(Serialize)]
struct ContextOutput<'a> {
    name: &'a str,
    current: bool,
    #[serde(flatten)]
    context: &'a Context,
}

impl List {
    /// Prints the contexts in `file`.
    pub fn run(self, file: &Path, output: &mut Output<'_>) -> Result<(), Failure> {
        let contexts = Contexts::read(file)?;
        let is_current = |name: &String| contexts.current.as_ref() == Some(name);
        let all = contexts.all.iter();
        if output.format == Format::Json {
            let items = all.map(|(name, context)| ContextOutput {
                name,
                current: is_current(name),
                context,
            });
            let text = serde_json::to_string(&items.collect::<Vec<_>>());
            return output
                .line(&redact(&text.map_err(|error| Failure::file("list", file, error))?));
        }
        let rows = all.map(|(name, context)| {
            let endpoints: Vec<String> =
                context.endpoints.iter().cloned().map(String::from).collect();
            let path = |path: &Option<PathBuf>| {
                path.as_ref().map_or_else(|| "-".to_owned(), |path| path.display().to_string())
            };
            [
                if is_current(name) { "*" } else { "" }.to_owned(),
                name.clone(),
                endpoints.join(","),
                path(&context.ca),
                path(&context.cert),
                path(&context.token_file),
                context.user.clone().unwrap_or_else(|| "-".to_owned()),
            ]
            .map(|cell| redact(&cell))
        });
        output.table(
            ["CURRENT", "NAME", "ENDPOINTS", "CA", "CERT", "TOKEN FILE", "USER"],
            rows.collect(),
        )
    }
}
