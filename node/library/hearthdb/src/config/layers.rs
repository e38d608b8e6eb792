//! Converts the values of variables, of the file and of a `Config` to flags for the one parser.

use std::ffi::{OsStr, OsString};
use std::path::Path;

use clap::{Arg, ArgAction};

use crate::config::error::ConfigError;
use crate::config::file::{self, Entry};
use crate::config::program::Program;
use crate::config::sources::{Source, Sources, documented_name};
use crate::config::values;

/// Generates flags for the `keys` that are set in the environment or in the file's `entries` but
/// have no source yet. Records the source of each key.
pub(crate) fn collect_flags(
    keys: &clap::Command,
    variable: impl Fn(&OsStr) -> Option<OsString>,
    entries: &[(String, Entry)],
    sources: &mut Sources,
) -> Result<Vec<OsString>, ConfigError> {
    let mut flags = Vec::new();
    for key in keys.get_arguments() {
        let id = key.get_id().as_str();
        if sources.contains(id) {
            continue;
        }
        let from_env = key.get_env().and_then(|name| Some((name, variable(name)?)));
        let values = if let Some((name, value)) = from_env {
            let name = name.to_string_lossy().into_owned();
            let values = parse_text(key, value)
                .map_err(|reason| ConfigError(format!("{name}: {reason}")))?;
            sources.insert(id, Source::EnvVariable(name));
            values
        } else if let Some((file, entry)) = entries.iter().find(|(_, entry)| entry.key == id) {
            sources.insert(id, Source::FileLine(file.clone(), entry.line));
            entry.values.iter().map(OsString::from).collect()
        } else {
            continue;
        };
        let converted = as_flags(key, values);
        flags.extend(
            converted
                .map_err(|reason| ConfigError(format!("{}: {reason}", sources.name_of(id))))?,
        );
    }
    Ok(flags)
}

/// Returns the entries of the file, each paired with the file's name. `label` identifies the file
/// in read errors.
///
/// With `store_only`, here or in the file, an unknown key is only one of the `warnings`, so that `hearthd`
/// can read the file of an application.
pub(crate) fn read_config_file(
    program: &Program,
    path: &Path,
    label: &str,
    is_store_only: bool,
    warnings: &mut Vec<String>,
) -> Result<Vec<(String, Entry)>, ConfigError> {
    let file = path.display();
    let (keys, documented_name) = (program.keys(), |id: &str| documented_name(id, program.tables));
    let mut entries: Vec<(String, Entry)> = Vec::new();
    let all = file::read(path).map_err(|reason| ConfigError(format!("{label}: {reason}")))?;
    let is_store_only =
        is_store_only || all.iter().any(|it| it.key == "store_only" && it.values == ["true"]);
    for entry in all {
        let Entry { key, line, .. } = &entry;
        if let Err(reason) = find_key(&keys, key, program.tables) {
            if !is_store_only {
                return Err(ConfigError(format!("{file}: line {line}: {reason}")));
            }
            warnings.push(format!("{file}: line {line}: {}: ignored", documented_name(key)));
            continue;
        }
        if let Some((_, first)) = entries.iter().find(|(_, other)| other.key == *key) {
            return Err(ConfigError(format!(
                "{file}: line {line}: duplicate key {}, first defined on line {}",
                documented_name(key),
                first.line
            )));
        }
        entries.push((file.to_string(), entry));
    }
    Ok(entries)
}

/// Returns the key with the field name `id`. The error suggests a similar one.
pub(super) fn find_key<'a>(
    keys: &'a clap::Command,
    id: &str,
    tables: &[&str],
) -> Result<&'a Arg, String> {
    keys.get_arguments().find(|arg| arg.get_id() == id).ok_or_else(|| {
        let suggestion = file::closest_key(id, keys)
            .map(|id| format!("; did you mean {}?", documented_name(id, tables)));
        format!("unknown key {}{}", documented_name(id, tables), suggestion.unwrap_or_default())
    })
}

/// Parses the text of a variable into one value, or several for a list. Switches accept the usual
/// spellings of true and false.
pub(super) fn parse_text(key: &Arg, value: OsString) -> Result<Vec<OsString>, String> {
    let Some(text) = value.to_str() else {
        return Ok(vec![value]);
    };
    match key.get_action() {
        ArgAction::SetTrue => Ok(vec![values::parse_bool(text)?.to_string().into()]),
        // An IPv6 address also begins with a bracket, but its port follows.
        ArgAction::Append if text.trim_start().starts_with('[') && !starts_with_address(text) => {
            Ok(file::parse_list(text)?.into_iter().map(OsString::from).collect())
        }
        // Do not trim program arguments, where whitespace may be significant.
        ArgAction::Append if key.is_allow_hyphen_values_set() => {
            Ok(text.split(',').map(OsString::from).collect())
        }
        ArgAction::Append => Ok(text.split(',').map(|item| item.trim().into()).collect()),
        _ => Ok(vec![value]),
    }
}

fn starts_with_address(list: &str) -> bool {
    list.split(',').next().is_some_and(|item| item.trim().parse::<std::net::SocketAddr>().is_ok())
}

/// Returns the flags that set `key` to `values`.
pub(super) fn as_flags(key: &Arg, values: Vec<OsString>) -> Result<Vec<OsString>, String> {
    let flag = format!("--{}", key.get_long().unwrap_or_default());
    if matches!(key.get_action(), ArgAction::SetTrue) {
        return match values.as_slice() {
            [value] if value == "true" => Ok(vec![flag.into()]),
            [value] if value == "false" => Ok(Vec::new()),
            _ => Err("must be true or false".to_owned()),
        };
    }
    let with_value = |value: OsString| {
        let mut argument = OsString::from(format!("{flag}="));
        argument.push(value);
        argument
    };
    Ok(values.into_iter().map(with_value).collect())
}
