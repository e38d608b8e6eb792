//! `hearth completions`

use clap_complete::Shell;

use crate::support::failure::Failure;
use crate::support::output::Output;

/// Prints a shell completion script to stdout.
#[derive(Debug, clap::Args)]
#[command(after_help = "For bash: hearth completions bash > \
        ~/.local/share/bash-completion/completions/hearth\n\
        For zsh:  hearth completions zsh > DIR/_hearth, where DIR is in $fpath\n\
        For fish: hearth completions fish > ~/.config/fish/completions/hearth.fish")]
pub struct Completions {
    /// Shell to generate completions for
    pub shell: Shell,
}

impl Completions {
    /// Prints the completion script for `parser`.
    pub fn run(self, mut parser: clap::Command, output: &mut Output<'_>) -> Result<(), Failure> {
        let mut script = Vec::new();
        clap_complete::generate(self.shell, &mut parser, "hearth", &mut script);
        output.bytes(&script)
    }
}
