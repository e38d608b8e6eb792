//! Prints the effective configuration as an equivalent TOML file.

use std::fmt::Write;

use clap::{Arg, ArgAction, ArgMatches};
use toml::Value;

use crate::config::program::Program;

/// Formats every key with its help text as a comment. Keys without a `value` are commented out.
pub(super) fn to_toml(program: &Program, value: impl Fn(&Arg) -> Option<Value>) -> String {
    let mut out = String::new();
    for (section, keys) in program.sections() {
        if !section.is_empty() {
            out += &format!("\n[{section}]\n");
        }
        for (key, arg) in keys {
            let help = arg.get_help().map_or_default(ToString::to_string);
            let is_unset = |value: &Value| key == "join" && *value == Value::Array(Vec::new());
            // Writing to a string cannot fail.
            let _ = match value(&arg).filter(|value| !is_unset(value)) {
                Some(value) => writeln!(out, "# {help}\n{key} = {value}"),
                None => writeln!(out, "# {help}\n# {key} ="),
            };
        }
    }
    out
}

/// Returns the value of an application's setting, whose type is unknown, as it was written.
pub(super) fn raw_value(matches: &ArgMatches, arg: &Arg) -> Option<Value> {
    let values = matches.get_raw(arg.get_id().as_str()).into_iter().flatten();
    let mut values = values.map(|value| value.to_string_lossy().into_owned());
    if matches!(arg.get_action(), ArgAction::Append) {
        return Some(Value::Array(values.map(Value::from).collect()));
    }
    let text = values.next()?;
    let typed = [text.parse().ok().map(Value::Integer), text.parse().ok().map(Value::Boolean)];
    typed.into_iter().flatten().find(|typed| typed.to_string() == text).or(Some(text.into()))
}

/// Replaces a secret, or each one in a list.
pub(super) fn redact(value: Value) -> Value {
    match value {
        Value::Array(values) => Value::Array(values.into_iter().map(redact).collect()),
        _ => "hidden".into(),
    }
}
