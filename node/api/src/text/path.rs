//! Paths and environment variables as they arrive where no shell has prepared them: from a
//! configuration file, from `--flag=~/x`, or from an environment file with CRLF line ends.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use hearthdb_model::terminal::quote_path;

/// Replaces a leading `~` with the home directory, and removes a final carriage return.
///
/// # Errors
/// Refuses a path that also exists as it is written, because that may be where the data is. Also
/// refuses `~NAME/`, and `~` for a user without a home directory.
pub fn expand_path(typed: PathBuf) -> Result<PathBuf, String> {
    expand_with_home(&typed, std::env::home_dir)
}

fn expand_with_home(typed: &Path, home: impl Fn() -> Option<PathBuf>) -> Result<PathBuf, String> {
    let path = Path::new(strip_carriage_return(typed.as_os_str()));
    let names_user = path.as_os_str().as_bytes().starts_with(b"~") && path.iter().count() > 1;
    let meant = match path.strip_prefix("~") {
        Ok(rest) => {
            home().ok_or("there is no home directory for ~. Write the full path")?.join(rest)
        }
        Err(_) if names_user && !typed.exists() => {
            return Err("~NAME is not supported. Write the full path".to_owned());
        }
        Err(_) => path.to_owned(),
    };
    if meant != typed && typed.exists() {
        let (literal, meant) = (quote_path(&Path::new(".").join(typed)), quote_path(&meant));
        return Err(format!("it means {meant}, but {literal} exists. Move that there, or away"));
    }
    Ok(meant)
}

/// Removes a final carriage return from the value of a variable. The name of an existing file keeps
/// it, for [`expand_path`] to refuse.
pub fn trim_variable(value: OsString) -> OsString {
    let trimmed = strip_carriage_return(&value);
    if trimmed == value || Path::new(&value).exists() { value } else { trimmed.to_owned() }
}

fn strip_carriage_return(text: &OsStr) -> &OsStr {
    text.as_bytes().strip_suffix(b"\r").map_or(text, OsStr::from_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expands_the_home_directory_and_drops_a_carriage_return() {
        for (typed, expected) in [
            ("~/x", Some("/home/ann/x")),
            ("~\r", Some("/home/ann")),
            ("/no/data\r", Some("/no/data")),
            ("./~/x", Some("./~/x")),
            ("~$draft.csv", Some("~$draft.csv")),
            ("s3://bucket/~/", Some("s3://bucket/~/")),
            ("~bob/x", None),
        ] {
            let path = expand_with_home(Path::new(typed), || Some("/home/ann".into()));
            assert_eq!(path.ok().as_deref(), expected.map(Path::new), "{typed:?}");
        }
        assert!(expand_with_home(Path::new("~/x"), || None).is_err());
        assert_eq!(trim_variable("n1\r".into()), "n1");
    }

    #[test]
    fn a_directory_with_the_literal_name_is_not_left_behind() {
        let parent = tempfile::tempdir().unwrap();
        let literal = parent.path().join("data\r");
        std::fs::create_dir(&literal).unwrap();
        let error = expand_path(trim_variable(literal.into()).into()).unwrap_err();
        assert!(error.contains(r"/data\r' exists"), "{error}");
    }
}
