//! Turns parsed settings into the options of a node.

use clap::{Arg, ArgMatches};
use toml::Value;

use crate::config::error::{ConfigError, clap_error};
use crate::config::options::NodeOptions;
use crate::config::program::Program;
use crate::config::settings::{DEFAULT_APP_LISTEN, Settings};
use crate::config::sources::Sources;
use crate::config::{descriptors, memory, print, values};
use crate::settings::Check;

/// Fits the defaults to this machine, and validates the settings of the node and the application.
/// Also returns them all as TOML.
pub(crate) fn node_options(
    program: &Program,
    mut settings: Settings,
    matches: &ArgMatches,
    sources: &Sources,
) -> Result<(NodeOptions, String), ConfigError> {
    let describe = |key: &str, reason: &str| format!("{}: {reason}", sources.name_of(key));
    if !sources.contains("name") {
        settings.name = settings.default_name();
    }
    if settings.store_only {
        // Neither a taken port nor a missing certificate must keep the store from starting.
        settings.app_listen = None;
        settings.app_tls_cert = None;
        settings.app_tls_key = None;
        settings.app_client_certs = false;
    } else if program.has_listener() {
        settings.app_listen.get_or_insert_with(|| DEFAULT_APP_LISTEN.to_owned());
    } else if let Some(key) = ["app_listen", "app_tls_cert"].iter().find(|it| sources.contains(it))
    {
        let reason = format!(
            "{} serves everything on http_listen. Remove this setting or, to stand in for another \
             application, add --store-only",
            program.name
        );
        return Err(ConfigError(describe(key, &reason)));
    }
    // Startup and --check-config report a limit that is too low for any node.
    let descriptors =
        descriptors::available(settings.http_admin_listen.as_deref()).unwrap_or(usize::MAX);
    let mut check = Check {
        is_explicit: &|key| sources.contains(key),
        descriptors_left: descriptors / 2,
        error: None,
        warnings: Vec::new(),
        lowered: Vec::new(),
    };
    let application_settings =
        (program.parse)(matches, &mut check).map_err(|error| clap_error(&error, sources))?;
    if let Some((key, reason)) = check.error {
        return Err(ConfigError(describe(key, &reason)));
    }
    let application_descriptors = descriptors / 2 - check.descriptors_left;
    // An explicit value is kept, so that the node can warn about it at startup.
    let shares = if program.has_listener() { descriptors::SHARES } else { 1 };
    for (key, limit) in [
        ("http_connections_max", &mut settings.http_connections_max),
        ("app_connections_max", &mut settings.app_connections_max),
    ] {
        if !sources.contains(key) {
            *limit = ((descriptors - application_descriptors) / shares).min(*limit);
        }
    }
    let memory_limit = hearthdb_sys::memory_limit_bytes();
    let memory_warning = memory_limit.and_then(|limit| {
        let is_explicit = |key: &str| sources.contains(key);
        memory::fit_defaults(&mut settings, is_explicit, limit, memory::has_wasteful_allocator())
    });
    check.warnings.extend(memory_warning.map(|reason| ("storage.memory_bytes_max", reason)));
    // A stand-in must not open the data that its application keeps closed.
    let is_stand_in = settings.store_only
        && settings.accept_application.as_ref().is_some_and(|name| name != program.name);
    settings.security_generate_token |= program.generates_token || is_stand_in;
    let mut options = NodeOptions::new(&settings, program.name, |key| sources.name_of(key))
        .map_err(|invalid| ConfigError(describe(invalid.key, &invalid.reason)))?;
    let stands_in_for = settings.accept_application.as_deref().filter(|_| settings.store_only);
    options.store.application = Some(hearthdb_raft::Application {
        name: stands_in_for.unwrap_or(program.name).to_owned(),
        // This shows in `hearth status`, where the version of a stand-in would mislead.
        version: if settings.store_only { "store_only" } else { program.version }.to_owned(),
        accepted: settings.accept_application.clone(),
    });
    options.warnings.extend(check.warnings.iter().map(|(key, reason)| describe(key, reason)));

    let value = |arg: &Arg| match check.lowered.iter().find(|(key, _)| arg.get_id() == key) {
        Some((_, count)) => values::ToToml::toml_value(count),
        None => {
            settings.toml_value(arg.get_id().as_str()).or_else(|| print::raw_value(matches, arg))
        }
    };
    let redacted_toml = print::to_toml(program, |arg| {
        let is_secret = program.secrets.contains(&arg.get_id().as_str());
        // An application's text may be a password that it has not declared, as in a database's URL.
        let is_unknown = settings.toml_value(arg.get_id().as_str()).is_none();
        value(arg).map(|value| match value {
            _ if is_secret => print::redact(value),
            Value::String(_) | Value::Array(_) if is_unknown => print::redact(value),
            _ => value,
        })
    });
    let options =
        NodeOptions { redacted_toml, application_settings, application_descriptors, ..options };
    Ok((options, print::to_toml(program, value)))
}
