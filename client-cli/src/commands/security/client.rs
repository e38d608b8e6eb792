//! `hearth security client`

use std::path::PathBuf;
use std::time::Duration;

use hearth_client::tokens::Role;
use serde::Serialize;

use super::DIR;
use super::authority::{CertificateAuthority, Subject, Validity};
use super::certificate::format_expiry;
use super::revoke::is_revoked;
use crate::support::arguments::{name, role_parser};
use crate::support::failure::Failure;
use crate::support::output::Output;
use crate::support::text::quote_path;
use crate::support::{duration, private_files};

/// Issues or renews a client certificate. Revoke it with `hearth security revoke`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Writes NAME.crt and NAME.key, for use with --cert and --key.\n\
        With -o json: {\"cert\",\"key\",\"ends_at\"}.")]
pub struct Client {
    /// Name of the client: 1 to 64 letters, digits, dots, dashes or underscores
    #[arg(value_parser = client_name)]
    pub name: String,
    /// Role granted by the certificate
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
    /// Signs the certificate and writes it with its key.
    pub fn run(self, output: &mut Output<'_>) -> Result<(), Failure> {
        let (dir, name) = (private_files::absolute_path(&self.dir)?, self.name);
        if is_revoked(&dir, &name)? {
            return Err(Failure::Failed(format!(
                "certificates named {name} are revoked. Choose another name"
            )));
        }
        let subject = Subject::Client { name: &name, role: self.role };
        let issued = CertificateAuthority::load(&dir, "ca")?
            .issue(subject, Validity::from_now(self.valid_for))?;
        issued.write(&dir, &name)?;
        let result = ClientOutput {
            cert: dir.join(format!("{name}.crt")),
            key: dir.join(format!("{name}.key")),
            ends_at: format_expiry(issued.not_after),
        };
        let text = format!(
            "issued a certificate for {name} with role {}, valid until {}:\n\n  \
             hearth --ca {} --cert {} --key {} status",
            self.role,
            result.ends_at,
            quote_path(&dir.join("ca.crt")),
            quote_path(&result.cert),
            quote_path(&result.key)
        );
        output.json_or_line(&result, &text)
    }
}
