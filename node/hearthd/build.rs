//! Enables identical code folding in the linker.
//!
//! A node keeps all of its code in memory, and folding saves a third of a megabyte: generic code
//! often compiles to the same instructions for different types. No code compares function
//! addresses.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    let is_set_to = |variable, expected| std::env::var(variable).is_ok_and(|it| it == expected);
    // Only on the target where Rust bundles lld, and only in release builds, because folding
    // confuses backtraces.
    if is_set_to("TARGET", "x86_64-unknown-linux-gnu") && is_set_to("PROFILE", "release") {
        println!("cargo::rustc-link-arg-bin=hearthd=-Wl,--icf=all");
    }
}
