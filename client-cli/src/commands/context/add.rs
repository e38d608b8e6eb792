//! `hearth context add`

use std::path::PathBuf;

use hearthdb_model::terminal::shell_command;
use serde::Serialize;

use super::contexts_path;
use crate::support::arguments::name;
use crate::support::connection::ConnectionArgs;
use crate::support::context_file::{Context, Contexts};
use crate::support::credentials::Sensitive;
use crate::support::failure::Failure;
use crate::support::output::Output;
use crate::support::private_files::absolute_path;

/// Saves a cluster's endpoints and credentials as a named context.
///
/// Saves the options listed under "Connection", whether set by flag or environment variable. The
/// first context becomes the current one.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: hearth context add prod --endpoints \
        https://host1:8080,https://host2:8080 --ca ca.crt --token-file admin.token\n\
        Contexts are stored in ~/.config/hearth/contexts.toml, which contains the path of the \
        token or password file but never the secret.\n\
        With -o json: {\"name\",\"current\"}.")]
pub struct Add {
    /// Name of the context: 1 to 64 letters, digits, dots, dashes or underscores
    #[arg(value_parser = name)]
    pub name: String,
}

#[derive(Serialize)]
struct AddOutput<'a> {
    name: &'a str,
    current: bool,
}

impl Add {
    /// Validates the options and adds the context to the contexts file.
    pub fn run(
        self,
        mut connection: ConnectionArgs,
        output: &mut Output<'_>,
    ) -> Result<(), Failure> {
        let (file, name) = (contexts_path(&connection)?, self.name);
        if connection.token_from_flag {
            let message =
                "a context cannot store a token: write it to a file and pass --token-file";
            return Err(Failure::Usage(message.to_owned()));
        }
        let user = connection.user.as_ref().map(Sensitive::split_user).transpose()?;
        if let Some((_, Some(_))) = user {
            let message = "a context cannot store a password: pass --user NAME, and optionally \
                --password-file";
            return Err(Failure::Usage(message.to_owned()));
        }
        if connection.endpoints.is_empty() {
            return Err(Failure::Usage("--endpoints is required to add a context".to_owned()));
        }
        let mut contexts = Contexts::read(&file)?;
        if contexts.all.contains_key(&name) {
            let remove = shell_command("hearth context remove", &[&name], "");
            let message = format!("context {name:?} already exists: run `{remove}` first");
            return Err(Failure::Failed(message));
        }
        let to_absolute = |path: &Option<PathBuf>| path.as_deref().map(absolute_path).transpose();
        let context = Context {
            endpoints: connection.endpoints.clone(),
            no_discovery: connection.no_discovery,
            ca: to_absolute(&connection.ca)?,
            cert: to_absolute(&connection.cert)?,
            key: to_absolute(&connection.key)?,
            token_file: to_absolute(&connection.token_file)?,
            user: user.map(|(name, _)| name.to_owned()),
            password_file: to_absolute(&connection.password_file)?,
        };
        // Create a client to report unusable files now rather than on every later command. A token
        // from the environment and other contexts must not affect this check.
        (connection.token, connection.context, connection.contexts) = (None, None, None);
        connection.finds_token = false;
        // The client sends nothing, so a placeholder avoids the prompt.
        let would_prompt = context.user.is_some() && context.password_file.is_none();
        connection.password = would_prompt.then(|| Sensitive("".into()));
        connection.client(output)?;

        let is_current = contexts.current.get_or_insert_with(|| name.clone()) == &name;
        contexts.all.insert(name.clone(), context);
        contexts.write(&file)?;
        let text = if is_current {
            format!("added {name} and made it the current context")
        } else {
            let select = shell_command("hearth context use", &[&name], "");
            format!("added {name}; select it with `{select}`")
        };
        output.json_or_line(&AddOutput { name: &name, current: is_current }, &text)
    }
}
