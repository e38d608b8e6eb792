//! Links `very_important_value` with its own entry point and no library to load or initialize. See
//! `src/bin/very_important_value/start.rs`. On other targets it is an ordinary program.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rustc-check-cfg=cfg(freestanding)");
    if std::env::var("TARGET").is_ok_and(|target| target == "x86_64-unknown-linux-gnu") {
        println!("cargo::rustc-cfg=freestanding");
        for argument in ["-nostartfiles", "-static", "-no-pie"] {
            println!("cargo::rustc-link-arg-bin=very_important_value={argument}");
        }
    }
}
