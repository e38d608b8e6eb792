//! `hearth context use`

use std::path::Path;

use serde::Serialize;

use crate::support::context_file::Contexts;
use crate::support::failure::Failure;
use crate::support::output::Output;

/// Sets the current context, which is used when no other is specified.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "--context NAME selects another context for a single command. HEARTH_ENDPOINTS \
        and the other environment variables override the current context.\n\
        With -o json: {\"current\"}."
)]
pub struct Use {
    /// Name of the context
    pub name: String,
}

#[derive(Serialize)]
struct UseOutput<'a> {
    current: &'a str,
}

impl Use {
    /// Records the current context in `file`.
    pub fn run(self, file: &Path, output: &mut Output<'_>) -> Result<(), Failure> {
        let (mut contexts, name) = (Contexts::read(file)?, self.name);
        if !contexts.all.contains_key(&name) {
            return Err(contexts.not_found(&name));
        }
        contexts.current = Some(name.clone());
        contexts.write(file)?;
        output.json_or_line(&UseOutput { current: &name }, &format!("switched to context {name}"))
    }
}
