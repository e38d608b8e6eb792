//! Linker settings for the binaries.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    fold_identical_functions();
    link_freestanding();
}

fn env_equals(variable: &str, expected: &str) -> bool {
    std::env::var(variable).is_ok_and(|value| value == expected)
}

/// Enables identical code folding in the linker.
///
/// A node keeps all of its code in memory, and folding saves a third of a megabyte: generic code
/// often compiles to the same instructions for different types. No code compares function
/// addresses.
fn fold_identical_functions() {
    // Only on the target where Rust bundles lld, and only in release builds, because folding
    // confuses backtraces.
    if env_equals("TARGET", "x86_64-unknown-linux-gnu") && env_equals("PROFILE", "release") {
        println!("cargo::rustc-link-arg-bin=hearthd=-Wl,--icf=all");
    }
}

/// Links `very_important_value` with its own entry point and no library to load or initialize. See
/// `src/bin/very_important_value/start.rs`. On other targets it is an ordinary program.
fn link_freestanding() {
    println!("cargo::rustc-check-cfg=cfg(freestanding)");
    if env_equals("TARGET", "x86_64-unknown-linux-gnu") {
        println!("cargo::rustc-cfg=freestanding");
        for argument in ["-nostartfiles", "-static", "-no-pie"] {
            println!("cargo::rustc-link-arg-bin=very_important_value={argument}");
        }
    }
}
