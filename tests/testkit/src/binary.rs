//! The programs under test.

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
/// that Cargo built with the running executable.
///
/// # Errors
/// Fails if the file does not exist.
pub fn hearthd() -> Result<&'static Path> {
    if let Some(program) = HEARTHD.get() {
        return Ok(program);
    }
    let program = match std::env::var_os("HEARTHD") {
        Some(program) => PathBuf::from(program),
        None => {
            let mut directory = std::env::current_exe().context("locate the running executable")?;
            directory.pop();
            if directory.ends_with("deps") {
                directory.pop();
            }
            directory.join("hearthd")
        }
    };
    let program = locate(&program)?;
    Ok(HEARTHD.get_or_init(|| program))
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
