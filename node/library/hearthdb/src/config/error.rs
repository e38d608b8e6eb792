//! The error for an invalid configuration.

use std::error::Error as _;

use clap::error::{ContextKind, ErrorKind};

use crate::config::etcd_flags;
use crate::config::sources::Sources;

/// An invalid flag, variable, key or value. The message is a single line for the user.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct ConfigError(pub(crate) String);

/// Formats a parser error as one line.
pub(crate) fn clap_error(error: &clap::Error, sources: &Sources) -> ConfigError {
    let context = |kind| error.get(kind).map(ToString::to_string).filter(|text| !text.is_empty());
    let argument = context(ContextKind::InvalidArg).unwrap_or_default();
    let flag = argument.split(' ').next().unwrap_or_default();
    let name = sources.name_of_flag(flag);
    let message = match (error.kind(), context(ContextKind::InvalidValue)) {
        (_, Some(value)) if sources.secret_flags.iter().any(|secret| secret == flag) => {
            let cause = error.source().map(|cause| format!(": {cause}"));
            let cause = cause.filter(|cause| !cause.contains(&value)).unwrap_or_default();
            format!("invalid value for {name}{cause}")
        }
        (ErrorKind::ValueValidation, Some(value)) => {
            let cause = error.source().map_or_default(ToString::to_string);
            format!("invalid value {value:?} for {name}: {cause}")
        }
        (ErrorKind::InvalidValue | ErrorKind::ValueValidation, None) => {
            format!("{name} requires a value")
        }
        (ErrorKind::InvalidValue, Some(value)) => {
            let valid = context(ContextKind::ValidValue).unwrap_or_default();
            format!("invalid value {value:?} for {name}: expected one of {valid}")
        }
        (ErrorKind::MissingRequiredArgument, _) => format!("{argument} is required"),
        (ErrorKind::TooManyValues, Some(value)) => format!("{name} takes no value, got {value:?}"),
        (ErrorKind::UnknownArgument, _) => {
            match (etcd_flags::advice(&argument), context(ContextKind::SuggestedArg)) {
                (Some(advice), _) => format!("unexpected argument {argument}: {advice}"),
                (None, Some(similar)) => {
                    format!("unexpected argument {argument}; did you mean {similar}?")
                }
                (None, None) => format!("unexpected argument {argument}"),
            }
        }
        (ErrorKind::InvalidSubcommand, _) => {
            let command = context(ContextKind::InvalidSubcommand).unwrap_or_default();
            format!(
                "unexpected argument {command}: expected a flag or one of the subcommands dev, \
                 bootstrap, restore and recover"
            )
        }
        (ErrorKind::ArgumentConflict, _) if argument.is_empty() => {
            "a subcommand must be the first argument. Put its flags after it".to_owned()
        }
        (ErrorKind::ArgumentConflict, _) => match context(ContextKind::PriorArg) {
            Some(prior) if prior != argument => format!("{name} cannot be used with {prior}"),
            _ => format!("{name} is given more than once"),
        },
        (kind, _) => format!("{name}: {}", kind.as_str().unwrap_or("invalid argument")),
    };
    ConfigError(message)
}
