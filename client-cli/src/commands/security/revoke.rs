//! `hearth security revoke`

use std::path::PathBuf;

use serde::Serialize;

use super::DIR;
use super::bindings::TokenFile;
use super::node::find_copies;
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
            files.iter().map(|file| TokenFile::read(file)).collect::<Result<Vec<_>, _>>()?;
        let has_certificate = dir.join(format!("{name}.crt")).exists();
        let changed = tables
            .iter_mut()
            .map(|table| table.revoke(name, has_certificate))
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
            table.write(file)?;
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
