//! Prints the effective configuration as an equivalent TOML file.

use std::fmt::Write;

use toml::Value;

use crate::config::settings::{SECTIONS, Settings, split_section};

/// Keys whose values may contain passwords for the local program.
const SECRET_KEYS: [&str; 2] = ["compute_local_program_args", "compute_local_program_env"];

/// The treatment of secrets when printing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Secrets {
    /// Print them, for the operator who configured them.
    Include,
    /// Replace them with `hidden`.
    Redact,
}

/// Formats every key with its help text as a comment. Keys without a value are commented out.
pub(super) fn to_toml(settings: &Settings, secrets: Secrets) -> String {
    let mut top = String::new();
    let mut sections = SECTIONS.map(|section| format!("\n[{section}]\n"));
    for arg in Settings::keys().get_arguments() {
        let id = arg.get_id().as_str();
        let (out, key) = match split_section(id) {
            Some((index, key)) => (&mut sections[index], key),
            None => (&mut top, id),
        };
        let help = arg.get_help().map(ToString::to_string).unwrap_or_default();
        // Writing to a string cannot fail.
        let _ = match settings.toml_value(id) {
            // Print an empty `join` list as unset.
            Some(Value::Array(values)) if id == "join" && values.is_empty() => {
                writeln!(out, "# {help}\n# {key} =")
            }
            Some(Value::Array(values))
                if secrets == Secrets::Redact && SECRET_KEYS.contains(&id) =>
            {
                let hidden = Value::Array(vec!["hidden".into(); values.len()]);
                writeln!(out, "# {help}\n{key} = {hidden}")
            }
            Some(value) => writeln!(out, "# {help}\n{key} = {value}"),
            None => writeln!(out, "# {help}\n# {key} ="),
        };
    }
    top + &sections.concat()
}
