//! The server under test. It is built once per process, with the same profile as the running
//! executable.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use anyhow::{Context, Result, anyhow, bail, ensure};

static HEARTHD: OnceLock<Result<PathBuf, String>> = OnceLock::new();

/// Makes [`hearthd`] return `program` instead of building the server. Must be called before any
/// node is started.
///
/// # Errors
/// Fails if the file does not exist or a different server has already been selected.
pub fn use_hearthd(program: &Path) -> Result<()> {
    let program = program
        .canonicalize()
        .with_context(|| format!("cannot find the server executable {}", program.display()))?;
    let chosen = HEARTHD.get_or_init(|| Ok(program.clone()));
    ensure!(
        chosen.as_ref() == Ok(&program),
        "a different server executable is already selected: {chosen:?}"
    );
    Ok(())
}

/// Returns the path of the server under test: the variable `HEARTHD` if it is set, or else a build
/// of the current sources. Cargo runs at most once per process.
///
/// # Errors
/// Fails if the running executable is not in a Cargo target directory, or if the build fails.
/// Compiler messages go to stderr.
pub fn hearthd() -> Result<&'static Path> {
    let built = HEARTHD.get_or_init(|| build().map_err(|error| format!("{error:#}")));
    built.as_deref().map_err(|message| anyhow!("build hearthd: {message}"))
}

/// Returns the path of the `hearth` CLI, which is next to [`hearthd`].
///
/// # Errors
/// See [`hearthd`].
pub fn hearth() -> Result<PathBuf> {
    Ok(hearthd()?.with_file_name("hearth"))
}

fn build() -> Result<PathBuf> {
    if let Some(program) = std::env::var_os("HEARTHD") {
        return std::fs::canonicalize(&program)
            .with_context(|| format!("HEARTHD={}", program.display()));
    }
    let workspace = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let program = std::env::current_exe().context("locate the running executable")?;
    let output = profile_directory(&program)
        .with_context(|| format!("{} is not in a Cargo target directory", program.display()))?;
    let target = output.parent().context("the profile directory has no parent")?;
    let profile = match output.file_name().and_then(|name| name.to_str()) {
        Some("debug") => "test",
        Some(profile) => profile,
        None => bail!("{} has no profile name", output.display()),
    };
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let mut command = Command::new(cargo);
    command.args(["build", "--quiet", "--locked", "--profile", profile]);
    // Cargo passes package variables to tests. Build scripts that track them (ring 0.17) would see
    // a change and rebuild, both here and in the next build from a shell.
    for (name, _) in std::env::vars_os() {
        let bytes = name.as_encoded_bytes();
        if bytes.starts_with(b"CARGO_PKG_") || bytes.starts_with(b"CARGO_MANIFEST_") {
            command.env_remove(name);
        }
    }
    if profile == "test" {
        // `--examples` makes Cargo resolve features with dev-dependencies, as
        // `cargo test --workspace` does, so that its artifacts are reused. A release build has
        // exactly the features that ship.
        command.args(["--workspace", "--examples"]);
    }
    let status = command
        .args(["--bin", "hearthd", "--bin", "hearth", "--bin", "very_important_value"])
        .arg("--target-dir")
        .arg(target)
        .current_dir(workspace)
        .status()
        .context("run cargo")?;
    ensure!(status.success(), "cargo build failed with {status}");
    let binary = output.join("hearthd");
    ensure!(binary.is_file(), "{} was not built", binary.display());
    Ok(binary)
}

/// Returns the output directory of the profile that built `program`. Tests and examples are one
/// level below it.
fn profile_directory(program: &Path) -> Option<&Path> {
    let directory = program.parent()?;
    match directory.file_name()?.to_str()? {
        "deps" | "examples" => directory.parent(),
        _ => Some(directory),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_profile_directory_of_tests_and_binaries() {
        for program in ["/t/debug/deps/durability-1f", "/t/debug/idle", "/t/debug/examples/x"] {
            assert_eq!(
                profile_directory(Path::new(program)),
                Some(Path::new("/t/debug")),
                "{program}"
            );
        }
    }
}
