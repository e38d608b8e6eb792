//! `hearth security revoke`

use std::path::{Path, PathBuf};

use serde::Serialize;
use toml::{Table, Value};

use super::DIR;
use super::node::find_copies;
use super::secret::TOKEN_FILE_COMMENT;
use crate::support::arguments::name;
use crate::support::failure::Failure;
use crate::support::output::{Format, Output};
use crate::support::private_files;

/// Revokes the token and all client certificates with this name, by updating every tokens.toml in
/// the directory.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
The revocation takes effect on a node when its tokens.toml is copied there. A revoked \
name cannot be reused for a new certificate.
To revoke a token from `hearth token create`, use `hearth token revoke`.
With -o json: {\"name\",\"files\":[]}.")]
pub struct Revoke {
    /// Name of the token, or common name of the certificate
    #[arg(value_parser = name)]
    pub name: String,
    /// Directory created by `hearth security init`
    #[arg(long, value_name = "DIR", default_value = DIR)]
    pub dir: PathBuf,
}

#[derive(Serialize)]
struct RevokeOutput<'a> {
    name: &'a str,
    files: Vec<PathBuf>,
}

impl Revoke {
    /// Updates the token files, and lists them.
    pub fn run(self, output: &mut Output<'_>) -> Result<(), Failure> {
        let (dir, name) = (private_files::absolute_path(&self.dir)?, self.name.as_str());
        let files = find_copies("tokens.toml", &dir)?;
        let mut tables =
            files.iter().map(|file| read_token_file(file)).collect::<Result<Vec<_>, _>>()?;
        let has_certificate = dir.join(format!("{name}.crt")).exists();
        let changed = tables
            .iter_mut()
            .map(|table| revoke(table, name, has_certificate))
            .filter(|changed| *changed)
            .count();
        if changed == 0 {
            return Err(Failure::Failed(format!(
                "{} has no token or client certificate named {name}. See `hearth security show` \
                 and `hearth token list`",
                dir.display()
            )));
        }
        for (file, table) in files.iter().zip(tables) {
            private_files::write(file, &format!("{TOKEN_FILE_COMMENT}{table}"))?;
        }
        if output.format == Format::Json {
            return output.json(&RevokeOutput { name, files });
        }
        output.line(&format!(
            "revoked {name} in these files; copy each node's file to its machine to apply it:\n"
        ))?;
        files.iter().try_for_each(|file| output.line(&format!("  {}", file.display())))
    }
}

fn read_token_file(file: &Path) -> Result<Table, Failure> {
    let table = toml::from_str(&private_files::read_text(file)?);
    table.map_err(|error| Failure::file("read", file, error.message()))
}

/// Removes the tokens called `name`, and revokes the certificate if there is one. Returns whether
/// either exists.
fn revoke(table: &mut Table, name: &str, has_certificate: bool) -> bool {
    let mut take = |key: &str| {
        let entries =
            table.remove(key).and_then(|entries| entries.as_array().cloned()).unwrap_or_default();
        entries
            .into_iter()
            .partition::<Vec<_>, _>(|entry| entry.get("name").and_then(Value::as_str) == Some(name))
    };
    let ((removed_tokens, tokens), (listed, mut certificates)) =
        (take("token"), take("certificate"));
    let is_certificate = has_certificate || !listed.is_empty();
    if is_certificate {
        certificates.push(
            Table::from_iter([
                ("name".to_owned(), name.into()),
                ("revoked".to_owned(), true.into()),
            ])
            .into(),
        );
    }
    table.extend([
        ("token".to_owned(), tokens.into()),
        ("certificate".to_owned(), certificates.into()),
    ]);
    is_certificate || !removed_tokens.is_empty()
}

/// Returns whether the token file in `dir` revokes the client certificates called `name`.
pub(super) fn is_revoked(dir: &Path, name: &str) -> Result<bool, Failure> {
    let file = dir.join("tokens.toml");
    if matches!(file.try_exists(), Ok(false)) {
        return Ok(false);
    }
    let table = read_token_file(&file)?;
    let mut entries = table.get("certificate").and_then(Value::as_array).into_iter().flatten();
    Ok(entries.any(|entry| {
        entry.get("name") == Some(&name.into()) && entry.get("revoked") == Some(&true.into())
    }))
}
