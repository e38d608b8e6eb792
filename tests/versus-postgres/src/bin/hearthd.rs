//! `hearthd` without its bundled local program, for the age routes and `/cpu`. It is built here, so
//! that Hearth's crates are compiled only once.

fn main() -> std::process::ExitCode {
    hearthd::app().main()
}
