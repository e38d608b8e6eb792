//! `hearth security client`

use std::path::PathBuf;
use std::time::{Duration, UNIX_EPOCH};

use serde::Serialize;

use super::DIR;
use super::authority::{Authority, Lifetime, Subject};
use super::revoke::is_revoked;
use crate::commands::arguments::name;
use crate::commands::duration;
use crate::commands::failure::Failure;
use crate::commands::output::{Format, Output};
use crate::commands::private;
use crate::commands::text::shell_word;
use crate::tls::date;
use crate::tokens::Role;

/// Makes a client certificate, or renews it. `hearth security revoke` revokes it.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
It is written to NAME.crt and NAME.key, for --cert and --key.
With -o json: {\"cert\",\"key\",\"ends_at\"}.")]
pub struct Client {
    /// Whose it is: 1 to 64 letters, digits, dots, dashes and underscores
    #[arg(value_parser = client_name)]
    pub name: String,
    /// What it is good for
    #[arg(long, value_enum)]
    pub role: Role,
    /// The directory that `hearth security init` made
    #[arg(long, value_name = "DIR", default_value = DIR)]
    pub dir: PathBuf,
    /// How long it is good, if the CA is good for so long
    #[arg(long, value_name = "DURATION", default_value = "365d", value_parser = duration::parse_long)]
    pub valid_for: Duration,
}

#[derive(Serialize)]
struct Shown {
    cert: PathBuf,
    key: PathBuf,
    ends_at: String,
}

/// The files of the CAs are beside it.
fn client_name(text: &str) -> Result<String, String> {
    match name(text)? {
        name if ["ca", "peer-ca"].contains(&name.as_str()) => Err("is the name of a CA".to_owned()),
        name => Ok(name),
    }
}

impl Client {
    /// Signs and writes it.
    pub fn run(self, output: &mut Output<'_>) -> Result<(), Failure> {
        let (dir, name) = (private::absolute(&self.dir)?, self.name);
        if is_revoked(&dir, &name) {
            return Err(Failure::Failed(format!(
                "certificates named {name} are revoked. Choose another name"
            )));
        }
        let subject = Subject::Client { name: &name, role: self.role };
        let signed = Authority::read(&dir, "ca")?.sign(subject, Lifetime::of(self.valid_for))?;
        signed.write(&dir, &name)?;
        let ends = signed.ends.duration_since(UNIX_EPOCH).unwrap_or_default();
        let (cert, key) = (dir.join(format!("{name}.crt")), dir.join(format!("{name}.key")));
        let shown = Shown { cert, key, ends_at: date(ends.as_secs()) };
        if output.format == Format::Json {
            return output.json(&shown);
        }
        let word = |path: &PathBuf| shell_word(&path.display().to_string());
        let (cert, key, ca) = (word(&shown.cert), word(&shown.key), word(&dir.join("ca.crt")));
        output.line(&format!(
            "made a certificate for {name}, role {}, good until {}:\n",
            self.role, shown.ends_at
        ))?;
        output.line(&format!("  hearth --ca {ca} --cert {cert} --key {key} status"))
    }
}
