//! `hearth security show`

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::Serialize;

use super::DIR;
use super::certificate::Certificate;
use super::revoke::is_revoked;
use crate::commands::failure::Failure;
use crate::commands::output::{Format, Output};
use crate::commands::text::shell_word;
use crate::tls::date;

const DAY: Duration = Duration::from_secs(24 * 3600);
/// With fewer left it is time to renew.
const DAYS_MIN: u64 = 30;
/// What a server's certificate is for besides what was given to `security issue`.
const OWN_NAMES: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// Shows whose certificates there are, and when they end.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
ROLE  ca: it signs others; server: a node for its clients; peer: a node among nodes; else what a client may do

What ends in fewer than 30 days is marked, and the command that renews it is shown. Exit code 1 when one has ended.
With -o json: [{\"file\",\"whose\",\"role\",\"names\":[],\"ends_at\",\"days_left\",\"revoked\"}].")]
pub struct Show {
    /// PEM files, and directories with files NAME.crt and NAME.pem
    #[arg(value_name = "DIR|FILE", default_value = DIR)]
    pub paths: Vec<PathBuf>,
}

/// A certificate in a file.
struct Found {
    file: PathBuf,
    certificate: Certificate,
    /// Whole days; `None` when it has ended.
    days_left: Option<u64>,
    /// Whether it is a client certificate that the token file beside it revokes.
    is_revoked: bool,
}

#[derive(Serialize)]
struct Shown<'a> {
    file: &'a Path,
    whose: &'a str,
    role: &'a str,
    names: &'a [String],
    ends_at: String,
    /// 0 when it has ended, too.
    days_left: u64,
    revoked: bool,
}

impl Show {
    /// Reads and shows them; [`Failure::Reported`] when one has ended.
    pub fn run(self, output: &mut Output<'_>) -> Result<(), Failure> {
        let now = SystemTime::now();
        let mut all = Vec::new();
        for path in &self.paths {
            let before = all.len();
            if path.is_dir() {
                for file in files(path, 1)? {
                    read(file, now, &mut all)?;
                }
            } else {
                read(path.clone(), now, &mut all)?;
            }
            if all.len() == before {
                return Err(Failure::Failed(format!("there is no certificate in {}", path.display())));
            }
        }
        match output.format {
            Format::Json => output.json(&all.iter().map(Found::shown).collect::<Vec<_>>())?,
            Format::Table => {
                let header = ["FILE", "WHOSE", "ROLE", "NAMES", "ENDS AT", "DAYS LEFT"];
                output.table(header, all.iter().map(Found::row).collect())?;
                let renewals: BTreeSet<String> = all.iter().filter_map(Found::renewal).collect();
                if !renewals.is_empty() {
                    output.line("\nto renew them:\n")?;
                }
                renewals.iter().try_for_each(|command| output.line(&format!("  {command}")))?;
            }
        }
        if all.iter().any(|found| found.days_left.is_none() && !found.is_revoked) {
            Err(Failure::Reported)
        } else {
            Ok(())
        }
    }
}

/// The files in `dir` that may hold certificates, by name, and those `deeper` levels below.
fn files(dir: &Path, deeper: usize) -> Result<Vec<PathBuf>, Failure> {
    let unreadable = |error| Failure::Failed(format!("cannot read {}: {error}", dir.display()));
    let entries = fs::read_dir(dir).map_err(unreadable)?.map(|entry| Ok(entry.map_err(unreadable)?.path()));
    let mut entries = entries.collect::<Result<Vec<PathBuf>, Failure>>()?;
    // What lies in the directory itself comes before what is in its folders.
    entries.sort_by_key(|path| (path.is_dir(), path.clone()));
    let mut found = Vec::new();
    for path in entries {
        if !path.is_dir() {
            found.extend(
                Some(path).filter(|path| path.extension().is_some_and(|end| end == "crt" || end == "pem")),
            );
        } else if deeper > 0 {
            found.extend(files(&path, deeper - 1)?);
        }
    }
    Ok(found)
}

/// Adds the certificates in `file`.
fn read(file: PathBuf, now: SystemTime, all: &mut Vec<Found>) -> Result<(), Failure> {
    let unreadable = |error| Failure::Failed(format!("cannot read {}: {error}", file.display()));
    let text = fs::read(&file).map_err(unreadable)?;
    for certificate in Certificate::all(&text, &file)? {
        let left = certificate.ends.duration_since(now).ok();
        let days_left = left.map(|left| left.as_secs() / DAY.as_secs());
        let is_client = ["read", "write", "admin"].contains(&certificate.role.as_str());
        let is_revoked = is_client && file.parent().is_some_and(|dir| is_revoked(dir, &certificate.whose));
        all.push(Found { file: file.clone(), certificate, days_left, is_revoked });
    }
    Ok(())
}

impl Found {
    fn ends_at(&self) -> String {
        date(self.certificate.ends.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs())
    }

    fn shown(&self) -> Shown<'_> {
        let Certificate { whose, role, names, .. } = &self.certificate;
        let days_left = self.days_left.unwrap_or_default();
        Shown {
            file: &self.file,
            whose,
            role,
            names,
            ends_at: self.ends_at(),
            days_left,
            revoked: self.is_revoked,
        }
    }

    fn row(&self) -> [String; 6] {
        let Certificate { whose, role, names, .. } = &self.certificate;
        [
            self.file.display().to_string(),
            whose.clone(),
            role.clone(),
            if names.is_empty() { "-".to_owned() } else { names.join(",") },
            self.ends_at(),
            match self.days_left {
                _ if self.is_revoked => "REVOKED".to_owned(),
                None => "ENDED".to_owned(),
                Some(days) if days < DAYS_MIN => format!("{days} !"),
                Some(days) => days.to_string(),
            },
        ]
    }

    /// The command that makes a new one, when it is time: for what `security issue` and `security client` have made.
    fn renewal(&self) -> Option<String> {
        if self.is_revoked || self.days_left.is_some_and(|days| days >= DAYS_MIN) {
            return None;
        }
        let Certificate { whose, role, names, .. } = &self.certificate;
        let dir = |path: Option<&Path>| match path?.to_str()? {
            "" => Some(".".to_owned()),
            dir => Some(shell_word(dir)),
        };
        match role.as_str() {
            // Together with its certificate among nodes.
            "server" => {
                let dir = dir(self.file.parent()?.parent())?;
                let hosts = names.iter().filter(|name| *name != whose && !OWN_NAMES.contains(&name.as_str()));
                let hosts: Vec<&str> = hosts.map(String::as_str).collect();
                let hosts = if hosts.is_empty() { "127.0.0.1".to_owned() } else { hosts.join(",") };
                Some(format!("hearth security issue {whose}={hosts} --dir {dir}"))
            }
            "read" | "write" | "admin" => {
                let dir = dir(self.file.parent())?;
                Some(format!("hearth security client {whose} --role {role} --dir {dir}"))
            }
            _ => None,
        }
    }
}
