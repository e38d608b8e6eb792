//! Settings of an application.
//!
//! They work like Hearth's own. The field `greeting` is the flag `--greeting`, the variable
//! `HEARTH_GREETING` and the key `greeting` in the file. The nodes of `dev` take only variables.
//!
//! ```no_run
//! use axum::{Router, routing::get};
//! use hearth::{App, clap};
//!
//! #[derive(clap::Args)]
//! struct Settings {
//!     /// Text that /hello returns
//!     #[arg(long, default_value = "hello")]
//!     greeting: String,
//! }
//!
//! impl hearth::settings::Settings for Settings {}
//!
//! fn main() -> std::process::ExitCode {
//!     let setup = async |app: App, settings: Settings, _| {
//!         Ok(app.serve(Router::new().route("/hello", get(settings.greeting))))
//!     };
//!     App::new("hello", "1.0.0").setup(setup).main()
//! }
//! ```

use std::fmt;
use std::time::Duration;

use hearthdb_api::text::quantity;

/// The argument of [`App::setup`](crate::App::setup). Every field must be a long flag.
pub trait Settings: clap::Args + Send + 'static {
    /// The fields that diagnostics, errors and the help must not reveal. `--print-config` prints
    /// them. Diagnostics also hide the text of every other field.
    const SECRETS: &'static [&'static str] = &[];
    /// The tables of the file that the fields belong to, for messages. With `mail.smtp`, the field
    /// `mail_smtp_host` is called `mail.smtp.host`.
    const TABLES: &'static [&'static str] = &[];

    /// Validates the settings, at startup and for `--check-config`.
    fn check(&mut self, check: &mut Check<'_>) {
        let _ = check;
    }
}

impl Settings for () {}

/// Collects the findings of [`Settings::check`]. Each names a field, and the message then names the
/// flag, variable or line that set it.
pub struct Check<'a> {
    pub(crate) is_explicit: &'a dyn Fn(&str) -> bool,
    /// Number of file descriptors that the application may still reserve.
    pub(crate) descriptors_left: usize,
    pub(crate) error: Option<(&'static str, String)>,
    pub(crate) warnings: Vec<(&'static str, String)>,
    pub(crate) lowered: Vec<(&'static str, usize)>,
}

impl Check<'_> {
    /// Refuses to start. `App::main` then exits with status 2.
    pub fn reject(&mut self, field: &'static str, reason: impl Into<String>) {
        self.error.get_or_insert((field, reason.into()));
    }

    /// Logs a warning.
    pub fn warn(&mut self, field: &'static str, reason: impl Into<String>) {
        self.warnings.push((field, reason.into()));
    }
}

impl fmt::Debug for Check<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Check").field("error", &self.error).finish_non_exhaustive()
    }
}

/// Parses a duration such as `500ms` or `5s`, as a clap `value_parser`.
///
/// # Errors
/// Returns the reason, with an example.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    quantity::parse_duration(text)
}

/// Parses a size such as `64MiB` into bytes, as a clap `value_parser`.
///
/// # Errors
/// Returns the reason, with an example.
pub fn parse_bytes(text: &str) -> Result<u64, String> {
    quantity::parse_size(text)
}
