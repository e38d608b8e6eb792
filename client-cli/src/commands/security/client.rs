//! `hearth security client`

use std::path::PathBuf;
use std::time::Duration;

use hearth_client::tokens::Role;
use hearthdb_model::terminal::quote_path;
use serde::Serialize;

use super::DIR;
use super::authority::{CertificateAuthority, Subject, Validity};
use super::bindings::TokenFile;
use super::certificate::format_expiry;
use super::node::find_copies;
use crate::support::arguments::{name, role_parser};
use crate::support::failure::Failure;
use crate::support::output::Output;
use crate::support::{duration, private_files};

/// Issues or renews a client certificate. Revoke it with `hearth security revoke`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Writes NAME.crt and NAME.key, for use with --cert and --key, and binds the role to \
        NAME in every tokens.toml in the directory. Copy each node's file to its machine.\n\
        With -o json: {\"cert\",\"key\",\"ends_at\",\"files\":[]}."
)]
pub struct Client {
    /// Name of the client: 1 to 64 letters, digits, dots, dashes or underscores
    #[arg(value_parser = client_name)]
    pub name: String,
    /// Role of all certificates with this name
    #[arg(long, value_parser = role_parser())]
    pub role: Role,
    /// Directory created by `hearth security init`
    #[arg(long, value_name = "DIR", default_value = DIR)]
    pub dir: PathBuf,
    /// Validity period of the certificate, limited by that of the CA
    #[arg(
        long,
        value_name = "DURATION",
        default_value = "365d",
        value_parser = duration::parse_long
    )]
    pub valid_for: Duration,
}

#[derive(Serialize)]
struct ClientOutput {
    cert: PathBuf,
    key: PathBuf,
    ends_at: String,
    /// The token files that bind the role.
    files: Vec<PathBuf>,
}

/// Validates a client name. The CA names are reserved because their files are in the same
/// directory.
fn client_name(text: &str) -> Result<String, String> {
    match name(text)? {
        name if ["ca", "peer-ca"].contains(&name.as_str()) => {
            Err("this name is reserved for a CA".to_owned())
        }
        name => Ok(name),
    }
}

impl Client {
    /// Signs the certificate and writes it with its key and its role binding.
    pub fn run(self, output: &mut Output<'_>) -> Result<(), Failure> {
        let (dir, name) = (private_files::absolute_path(&self.dir)?, self.name);
        let authority = CertificateAuthority::load(&dir, "ca")?;
        let files = find_copies("tokens.toml", &dir)?;
        if files.is_empty() {
            return Err(Failure::Failed(format!(
                "{} has no tokens.toml to bind the role in. Copy it there from a node",
                dir.display()
            )));
        }
        let tables =
            files.iter().map(|file| TokenFile::read(file)).collect::<Result<Vec<_>, _>>()?;
        if tables.iter().any(|table| table.is_revoked(&name)) {
            return Err(Failure::Failed(format!(
                "certificates named {name} are revoked. Choose another name"
            )));
        }
        let subject = Subject::Client { name: &name };
        let issued = authority.issue(subject, Validity::from_now(self.valid_for))?;
        issued.write(&dir, &name)?;
        if let Some(old) =
            tables.iter().find_map(|it| it.role(&name).filter(|old| *old != self.role))
        {
            output.note(&format!(
                "earlier certificates named {name} change from the role {old} to {}",
                self.role
            ));
        }
        for (file, mut table) in files.iter().zip(tables) {
            if table.role(&name) != Some(self.role) {
                table.bind(&name, self.role);
                table.write(file)?;
            }
        }
        let listed: Vec<_> = files.iter().map(|file| quote_path(file)).collect();
        let result = ClientOutput {
            cert: dir.join(format!("{name}.crt")),
            key: dir.join(format!("{name}.key")),
            ends_at: format_expiry(issued.not_after),
            files,
        };
        let text = format!(
            "issued a certificate for {name} with role {}, valid until {}\n\
             the role is in these files; copy each node's file to its machine to apply it:\n\n  \
             {}\n\nthen use the certificate:\n\n  \
             hearth --ca {} --cert {} --key {} status",
            self.role,
            result.ends_at,
            listed.join("\n  "),
            quote_path(&dir.join("ca.crt")),
            quote_path(&result.cert),
            quote_path(&result.key)
        );
        output.json_or_line(&result, &text)
    }
}
