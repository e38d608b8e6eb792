//! `hearthd`: runs one node of a Hearth cluster, or a complete development cluster.

use std::process::ExitCode;

use hearthdb_compute::very_important_value;

fn main() -> ExitCode {
    let mut args = std::env::args_os().skip(1);
    if args.next().is_some_and(|it| it == very_important_value::SUBCOMMAND) {
        return very_important_value::run(args).into();
    }
    hearthd::app().main()
}
