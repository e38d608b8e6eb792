//! `hearth security show`

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use hearthdb_model::terminal::{quote_path, shell_command};
use serde::Serialize;

use super::DIR;
use super::bindings::TokenFile;
use super::certificate::{Certificate, format_expiry};
use crate::support::duration::DAY;
use crate::support::failure::Failure;
use crate::support::output::{Format, Output};
use crate::support::private_files::read_text;

/// Certificates with fewer days left than this should be renewed.
const RENEWAL_THRESHOLD_DAYS: u64 = 30;
/// Names added to every server certificate besides those passed to `security issue`.
const LOOPBACK_NAMES: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// Lists certificates and their expiry dates.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "ROLE  ca: a certificate authority; server: a node's HTTPS certificate; peer: a \
        node's peer certificate; otherwise a client's role in the tokens.toml beside it, or \
        client if it has none there\n\n\
        Certificates that expire within 30 days are marked, and their renewal commands are \
        printed. Exits with code 1 if any has expired.\n\
        With -o json: \
        [{\"file\",\"whose\",\"role\",\"names\":[],\"ends_at\",\"days_left\",\"revoked\"}]."
)]
pub struct Show {
    /// PEM files, or directories containing .crt and .pem files
    #[arg(value_name = "DIR|FILE", default_value = DIR)]
    pub paths: Vec<PathBuf>,
}

/// A certificate found in a file.
struct CertificateStatus {
    file: PathBuf,
    certificate: Certificate,
    /// Number of full days until expiry, or `None` if already expired.
    days_left: Option<u64>,
    /// Whether this is a client certificate revoked by the token file in the same directory.
    is_revoked: bool,
}

#[derive(Serialize)]
struct CertificateOutput<'a> {
    file: &'a Path,
    whose: &'a str,
    role: &'a str,
    names: &'a [String],
    ends_at: String,
    /// Also 0 for an expired certificate.
    days_left: u64,
    revoked: bool,
}

impl Show {
    /// Prints the certificates. Returns [`Failure::Reported`] if any has expired.
    pub fn run(self, output: &mut Output<'_>) -> Result<(), Failure> {
        let now = SystemTime::now();
        let mut certificates = Vec::new();
        for path in &self.paths {
            let before = certificates.len();
            let files =
                if path.is_dir() { find_certificate_files(path, 1)? } else { vec![path.clone()] };
            for file in files {
                collect_certificates(file, now, &mut certificates)?;
            }
            if certificates.len() == before {
                return Err(Failure::Failed(format!(
                    "no certificates found in {}",
                    path.display()
                )));
            }
        }
        match output.format {
            Format::Json => output
                .json(&certificates.iter().map(CertificateStatus::to_output).collect::<Vec<_>>())?,
            Format::Table => {
                let header = ["FILE", "SUBJECT", "ROLE", "NAMES", "EXPIRES", "DAYS LEFT"];
                output.table(header, certificates.iter().map(CertificateStatus::row).collect())?;
                let renewals: BTreeSet<String> =
                    certificates.iter().filter_map(CertificateStatus::renewal_command).collect();
                if !renewals.is_empty() {
                    output.line("\nto renew them:\n")?;
                }
                renewals.iter().try_for_each(|command| output.line(&format!("  {command}")))?;
            }
        }
        if certificates.iter().any(|status| status.days_left.is_none() && !status.is_revoked) {
            Err(Failure::Reported)
        } else {
            Ok(())
        }
    }
}

/// Lists the files in `dir` that may contain certificates, sorted by name, descending at most
/// `depth` levels.
fn find_certificate_files(dir: &Path, depth: usize) -> Result<Vec<PathBuf>, Failure> {
    let read_error = |error| Failure::file("read", dir, error);
    let entries =
        fs::read_dir(dir).map_err(read_error)?.map(|entry| Ok(entry.map_err(read_error)?.path()));
    let mut entries = entries.collect::<Result<Vec<PathBuf>, Failure>>()?;
    // List files before subdirectories.
    entries.sort_by_key(|path| (path.is_dir(), path.clone()));
    let mut found = Vec::new();
    for path in entries {
        if !path.is_dir() {
            found.extend(Some(path).filter(|path| {
                path.extension().is_some_and(|extension| extension == "crt" || extension == "pem")
            }));
        } else if depth > 0 {
            found.extend(find_certificate_files(&path, depth - 1)?);
        }
    }
    Ok(found)
}

/// Appends the certificates in `file` to `statuses`.
fn collect_certificates(
    file: PathBuf,
    now: SystemTime,
    statuses: &mut Vec<CertificateStatus>,
) -> Result<(), Failure> {
    let text = read_text(&file)?;
    for mut certificate in Certificate::parse_all(text.as_bytes(), &file)? {
        let remaining = certificate.not_after.duration_since(now).ok();
        let days_left = remaining.map(|remaining| remaining.as_secs() / DAY.as_secs());
        let mut is_revoked = false;
        if certificate.role == "client" {
            let tokens = TokenFile::read(&file.with_file_name("tokens.toml"))?;
            is_revoked = tokens.is_revoked(&certificate.common_name);
            if let Some(role) = tokens.role(&certificate.common_name) {
                certificate.role = role.to_string();
            }
        }
        statuses.push(CertificateStatus { file: file.clone(), certificate, days_left, is_revoked });
    }
    Ok(())
}

impl CertificateStatus {
    fn to_output(&self) -> CertificateOutput<'_> {
        let days_left = self.days_left.unwrap_or_default();
        CertificateOutput {
            file: &self.file,
            whose: &self.certificate.common_name,
            role: &self.certificate.role,
            names: &self.certificate.alt_names,
            ends_at: format_expiry(self.certificate.not_after),
            days_left,
            revoked: self.is_revoked,
        }
    }

    fn row(&self) -> [String; 6] {
        let names = &self.certificate.alt_names;
        [
            self.file.display().to_string(),
            self.certificate.common_name.clone(),
            self.certificate.role.clone(),
            if names.is_empty() { "-".to_owned() } else { names.join(",") },
            format_expiry(self.certificate.not_after),
            match self.days_left {
                _ if self.is_revoked => "REVOKED".to_owned(),
                None => "EXPIRED".to_owned(),
                Some(days) if days < RENEWAL_THRESHOLD_DAYS => format!("{days} !"),
                Some(days) => days.to_string(),
            },
        ]
    }

    /// Returns the renewal command if renewal is due, for certificates created by `security issue`
    /// or `security client`.
    fn renewal_command(&self) -> Option<String> {
        if self.is_revoked || self.days_left.is_some_and(|days| days >= RENEWAL_THRESHOLD_DAYS) {
            return None;
        }
        let Certificate { common_name: subject, role, alt_names: names, .. } = &self.certificate;
        let dir = |path: Option<&Path>| match path?.to_str()? {
            "" => Some(".".to_owned()),
            dir => Some(quote_path(Path::new(dir))),
        };
        match role.as_str() {
            // This also renews the node's peer certificate.
            "server" => {
                let dir = dir(self.file.parent()?.parent())?;
                let hosts = names
                    .iter()
                    .filter(|name| *name != subject && !LOOPBACK_NAMES.contains(&name.as_str()));
                let hosts: Vec<&str> = hosts.map(String::as_str).collect();
                let hosts = if hosts.is_empty() { "127.0.0.1".to_owned() } else { hosts.join(",") };
                let node = format!("{subject}={hosts}");
                Some(shell_command("hearth security issue", &[&node], &format!("--dir {dir}")))
            }
            "read" | "write" | "admin" => {
                let dir = dir(self.file.parent())?;
                let flags = format!("--role {role} --dir {dir}");
                Some(shell_command("hearth security client", &[subject], &flags))
            }
            _ => None,
        }
    }
}
