//! The contexts file: `contexts.toml` in `$XDG_CONFIG_HOME/hearth`, or else in `~/.config/hearth`.
//!
//! The file contains paths to secrets, never the secrets themselves.

use std::collections::BTreeMap;
use std::env;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use hearth_client::endpoint::Endpoint;
use hearthdb_api::text::file::read_text_file;
use hearthdb_api::text::path::expand_path;
use serde::{Deserialize, Deserializer, Serialize, de};

use crate::support::failure::Failure;
use crate::support::private_files;

/// The contents of the contexts file.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Contexts {
    /// Name of the context used when none is specified.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) current: Option<String>,
    /// All contexts, by name.
    #[serde(default, rename = "context")]
    pub(crate) all: BTreeMap<String, Context>,
}

/// The endpoints and credentials of a cluster. All paths are absolute.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Context {
    pub(crate) endpoints: Vec<Endpoint>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) no_discovery: bool,
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "path")]
    pub(crate) ca: Option<PathBuf>,
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "path")]
    pub(crate) cert: Option<PathBuf>,
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "path")]
    pub(crate) key: Option<PathBuf>,
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "path")]
    pub(crate) token_file: Option<PathBuf>,
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "user_name")]
    pub(crate) user: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "path")]
    pub(crate) password_file: Option<PathBuf>,
}

fn path<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<PathBuf>, D::Error> {
    expand_path(PathBuf::deserialize(deserializer)?).map(Some).map_err(de::Error::custom)
}

fn user_name<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    let name = String::deserialize(deserializer)?;
    if name.contains(':') {
        return Err(de::Error::custom("a context cannot store a password: set password_file"));
    }
    Ok(Some(name))
}

/// Returns the path of the user's contexts file, or `None` if the user has no home directory.
pub(crate) fn default_path() -> Option<PathBuf> {
    let config_dir = env::var_os("XDG_CONFIG_HOME").map(PathBuf::from);
    // The XDG specification requires relative paths to be ignored.
    let config_dir = config_dir.filter(|path| path.is_absolute()).or_else(|| {
        let home = env::var_os("HOME").filter(|home| !home.is_empty())?;
        Some(Path::new(&home).join(".config"))
    })?;
    Some(config_dir.join("hearth").join("contexts.toml"))
}

impl Contexts {
    /// Reads the contexts from `file`. A missing file is treated as empty.
    pub(crate) fn read(file: &Path) -> Result<Self, Failure> {
        let text = match read_text_file(file) {
            Ok(text) => text,
            Err(error) => match error.kind() {
                // `PermissionDenied` occurs in containers where HOME points to another user's home
                // directory. Ignoring a file that is known to exist would select another cluster.
                ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::PermissionDenied
                    if !file.exists() =>
                {
                    return Ok(Self::default());
                }
                _ => {
                    return Err(Failure::file("read", file, error));
                }
            },
        };
        toml::from_str(&text).map_err(|error| {
            let before = error.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
            let line = before.matches('\n').count() + 1;
            Failure::Failed(format!("{}, line {line}: {}", file.display(), error.message()))
        })
    }

    /// Replaces the file.
    pub(crate) fn write(&self, file: &Path) -> Result<(), Failure> {
        let text = toml::to_string(self)
            .map_err(|error| Failure::Failed(format!("cannot serialize the contexts: {error}")))?;
        if let Some(dir) = file.parent() {
            private_files::create_dirs(dir)?;
        }
        private_files::write(file, &text)
    }

    /// Returns the context called `name`, or the current context, if any, when `name` is `None`.
    pub(crate) fn into_context(mut self, name: Option<&str>) -> Result<Option<Context>, Failure> {
        let Some(name) = name.map(str::to_owned).or_else(|| self.current.clone()) else {
            return Ok(None);
        };
        match self.all.remove(&name) {
            Some(context) => Ok(Some(context)),
            None => Err(self.not_found(&name)),
        }
    }

    /// Builds the error for an unknown context. It lists the available ones.
    pub(crate) fn not_found(&self, name: &str) -> Failure {
        let names: Vec<&str> = self.all.keys().map(String::as_str).collect();
        let available = if names.is_empty() {
            "no contexts are defined".to_owned()
        } else {
            format!("available: {}", names.join(", "))
        };
        Failure::Usage(format!("context {name:?} not found ({available})"))
    }
}
