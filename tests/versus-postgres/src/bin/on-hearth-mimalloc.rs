//! The service on Hearth with the tutorial's allocator, for the endurance run.

#[path = "on-hearth.rs"]
mod service;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    service::main()
}
