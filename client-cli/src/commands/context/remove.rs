//! `hearth context remove`

use std::path::Path;

use serde::Serialize;

use crate::support::context_file::Contexts;
use crate::support::failure::Failure;
use crate::support::output::Output;

/// Removes a context. The files that it refers to are not deleted.
#[derive(Debug, clap::Args)]
#[command(after_help = "With -o json: {\"name\",\"removed\"}.")]
pub struct Remove {
    /// Name of the context
    pub name: String,
}

#[derive(Serialize)]
struct RemoveOutput<'a> {
    name: &'a str,
    removed: bool,
}

impl Remove {
    /// Removes the context from `file`.
    pub fn run(self, file: &Path, output: &mut Output<'_>) -> Result<(), Failure> {
        let (mut contexts, name) = (Contexts::read(file)?, self.name);
        if contexts.all.remove(&name).is_none() {
            return Err(contexts.not_found(&name));
        }
        let was_current = contexts.current.take_if(|current| *current == name).is_some();
        contexts.write(file)?;
        let mut text = format!("removed {name}");
        if was_current && !contexts.all.is_empty() {
            text += "; select a new current context with `hearth context use NAME`";
        }
        output.json_or_line(&RemoveOutput { name: &name, removed: true }, &text)
    }
}
