//! The programs under test.

use std::env;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use anyhow::{Context, Result, ensure};

static HEARTHD: OnceLock<PathBuf> = OnceLock::new();

/// Makes [`hearthd`] return `program`. Must be called before any node is started.
///
/// # Errors
/// Fails if the file does not exist or a different server has already been selected.
pub fn use_hearthd(program: &Path) -> Result<()> {
    let program = locate(program)?;
    let chosen = HEARTHD.get_or_init(|| program.clone());
    ensure!(*chosen == program, "a different server executable is already selected: {chosen:?}");
    Ok(())
}

/// Returns the path of the server under test: the variable `HEARTHD` if it is set, or else the one
/// that Cargo built for the running test, or else the one beside the running program.
///
/// # Errors
/// Fails if the file does not exist.
pub fn hearthd() -> Result<&'static Path> {
    if let Some(program) = HEARTHD.get() {
        return Ok(program);
    }
    let program = match ["HEARTHD", "CARGO_BIN_EXE_hearthd"].into_iter().find_map(env::var_os) {
        Some(program) => PathBuf::from(program),
        None => env::current_exe().context("locate this executable")?.with_file_name("hearthd"),
    };
    let program = locate(&program)?;
    Ok(HEARTHD.get_or_init(|| program))
}

/// Returns the path of the `hearth` CLI for a test outside the package `hearthd`, to which Cargo
/// names no program. `target_tmpdir` is the test's `CARGO_TARGET_TMPDIR`.
///
/// # Errors
/// Fails if the file does not exist.
pub fn hearth_in_target(target_tmpdir: &str) -> Result<PathBuf> {
    let profile = if cfg!(debug_assertions) { "debug" } else { "release" };
    match env::var_os("HEARTHD") {
        Some(_) => hearth(),
        None => locate(&Path::new(target_tmpdir).with_file_name(profile).join("hearth")),
    }
}

/// Returns the path of the `hearth` CLI, which is next to [`hearthd`].
///
/// # Errors
/// Fails if either file does not exist.
pub fn hearth() -> Result<PathBuf> {
    locate(&hearthd()?.with_file_name("hearth"))
}

/// Returns the path of the example `hosted`, which is [`hearthd`] with an application's routes.
///
/// # Errors
/// Fails if either file does not exist.
pub fn hosted() -> Result<PathBuf> {
    example("hosted")
}

/// Returns the path of the example `ledger`. See [`crate::ledger`].
///
/// # Errors
/// Fails if it or [`hearthd`] does not exist.
pub fn ledger() -> Result<PathBuf> {
    example("ledger")
}

/// Returns the path of another of [`hearthd`]'s examples.
///
/// # Errors
/// Fails if either file does not exist.
pub fn example(name: &str) -> Result<PathBuf> {
    locate(&hearthd()?.with_file_name("examples").join(name)).context("build with --examples")
}

fn locate(program: &Path) -> Result<PathBuf> {
    program.canonicalize().with_context(|| {
        format!(
            "cannot find {}. Run `cargo build --bins --examples` with the same profile",
            program.display()
        )
    })
}
