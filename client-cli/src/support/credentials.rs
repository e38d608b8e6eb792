//! Reads tokens and passwords. No message quotes an argument that may be a misplaced secret.

use std::ffi::OsString;
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::{env, fmt};

use hearth_client::options::{Options, User};
use hearth_client::tokens;
use hearthdb_api::text::file::read_text;
use hearthdb_etcd_api::proto::AuthenticateRequest;
use hearthdb_etcd_api::{Client, Status};
use hearthdb_model::terminal::quote_path;

use super::failure::Failure;
use super::output::Output;
use crate::sys::terminal::read_password;

/// Maximum size of a secret's file. Prevents an unrelated file from being sent by mistake.
const FILE_BYTES_MAX: u64 = 4096;
/// Every token is longer than this.
const TOKEN_BYTES_MIN: usize = 64;

/// An argument that may be a secret. `Debug` omits it.
#[derive(Clone)]
pub(crate) struct Sensitive(pub(crate) OsString);

impl Sensitive {
    /// Returns the value of an environment variable, unless it is empty.
    pub(crate) fn from_variable(name: &str) -> Option<Self> {
        env::var_os(name).filter(|value| !value.is_empty()).map(Self)
    }

    fn text(&self) -> Result<&str, Failure> {
        let invalid = || Failure::Usage("the user and the password must be UTF-8".to_owned());
        self.0.to_str().ok_or_else(invalid)
    }

    /// Parses `NAME` or, as in etcdctl, `NAME:PASSWORD`.
    pub(crate) fn split_user(&self) -> Result<(&str, Option<&str>), Failure> {
        let text = self.text()?;
        let (name, password) = match text.split_once(':') {
            Some((name, password)) => (name, Some(password)),
            None => (text, None),
        };
        if name.is_empty() {
            return Err(Failure::Usage("the user name must not be empty".to_owned()));
        }
        // Servers log the name.
        if name.len() > TOKEN_BYTES_MIN && tokens::redact(name) != name {
            let message = "the user name is a token: pass it with --token-file or HEARTH_TOKEN";
            return Err(Failure::Usage(message.to_owned()));
        }
        Ok((name, password))
    }
}

impl From<OsString> for Sensitive {
    fn from(text: OsString) -> Self {
        Self(text)
    }
}

impl fmt::Debug for Sensitive {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("…")
    }
}

/// The sources of a password that is not given with the user, in order of precedence.
pub(crate) struct PasswordSources<'a> {
    pub(crate) variable: Option<Sensitive>,
    pub(crate) file: Option<&'a Path>,
}

impl PasswordSources<'_> {
    /// Returns `user` with its password.
    pub(crate) fn complete(
        self,
        user: &Sensitive,
        output: &mut Output<'_>,
    ) -> Result<User, Failure> {
        let (name, inline) = user.split_user()?;
        let password = match (inline, &self.variable, self.file) {
            (Some(_), _, Some(_)) => {
                let message = "NAME:PASSWORD cannot be used with a password file: pass only NAME";
                return Err(Failure::Usage(message.to_owned()));
            }
            (Some(password), _, None) => password.to_owned(),
            (None, Some(password), _) => password.text()?.to_owned(),
            (None, None, Some(file)) => read_secret("password", file, output)?,
            (None, None, None) => read_password("Password: ").map_err(|error| {
                Failure::Usage(format!(
                    "cannot prompt for the password: {error}. Pass --password-file, or use --user \
                     with HEARTH_PASSWORD"
                ))
            })?,
        };
        Ok(User { name: name.to_owned(), password })
    }
}

/// Reads a token or a password, without the final line break. Warns if other users can read it.
pub(crate) fn read_secret(
    kind: &str,
    path: &Path,
    output: &mut Output<'_>,
) -> Result<String, Failure> {
    let opened = File::open(path).map_err(|error| {
        Failure::Usage(format!(
            "cannot open the {kind} file: {error}. Check its path, which is not shown because it \
             may be the {kind} itself"
        ))
    })?;
    let file = path.display();
    let read_error = |error| Failure::Usage(format!("cannot read {kind} file {file}: {error}"));
    let metadata = opened.metadata().map_err(read_error)?;
    // Kubernetes shares a secret with its pod through the group, and only the owner can change that.
    let is_owner = metadata.uid() == rustix::process::geteuid().as_raw();
    let other_users = if is_owner { 0o077 } else { 0o007 };
    // The mode of a pipe, such as one created by the shell's `<(…)`, is irrelevant.
    if metadata.is_file() && metadata.mode() & other_users != 0 {
        output.note(&format!(
            "{kind} file {file} is accessible to other users: run chmod 600 {}",
            quote_path(path)
        ));
    }
    let text = read_text(opened, FILE_BYTES_MAX).map_err(read_error)?;
    if text.trim().is_empty() {
        return Err(Failure::Usage(format!("{kind} file {file} is empty")));
    }
    Ok(text.trim_end_matches(['\r', '\n']).to_owned())
}

/// Authenticates a client of the etcd API with the token or the user in `options`.
pub(crate) async fn log_in(client: Client, options: &Options) -> Result<Client, Status> {
    if let Some(token) = &options.token {
        return client.with_token(token.reveal());
    }
    let Some(User { name, password }) = options.user.clone() else { return Ok(client) };
    match client.authenticate(AuthenticateRequest { name, password }).await {
        Err(status) if status.message().ends_with("authentication is not enabled") => Ok(client),
        response => client.with_token(&response?.token),
    }
}
