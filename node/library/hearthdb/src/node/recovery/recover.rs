//! The subcommand `recover`.

use std::fmt::Write as _;
use std::io::{self, BufRead, IsTerminal, Write};
use std::path::PathBuf;

use anyhow::{Context, bail};
use hearthdb_model::terminal::escape_lines;
use hearthdb_raft::{SurvivingNode, SurvivingState};

use crate::node::recovery::progress::with_progress;
use crate::node::recovery::report::{
    format_cluster, format_counts, format_next_steps, format_queues, format_timestamp,
    print_warnings,
};
use crate::node::recovery::{check_clock, switch_to_owner, token_policy};

/// The arguments of `recover`.
#[derive(Debug, clap::Args)]
pub struct RecoverOptions {
    /// The data directory of the surviving node
    #[arg(long, env = "HEARTH_DATA_DIR", default_value = "./hearth-data", value_name = "DIR")]
    data_dir: PathBuf,
    /// Skip the confirmation prompt
    #[arg(long)]
    yes: bool,
    /// Keep API tokens. Tokens revoked after this node's last log entry become valid again
    #[arg(long)]
    keep_tokens: bool,
    /// Leave out the values and log entries that this node cannot read, and list them
    #[arg(long)]
    omit_damaged: bool,
    /// Proceed even if the system clock makes the data 28 or more days old
    #[arg(long)]
    trust_clock: bool,
}

/// Reports the state of a stopped node, asks for confirmation, and makes the node the only member
/// of a new cluster.
///
/// # Errors
/// Fails if recovery is not possible or the operator declines. A damaged log is salvaged even then,
/// as at a start.
pub async fn recover(options: RecoverOptions) -> anyhow::Result<String> {
    let data_dir = &options.data_dir;
    switch_to_owner(data_dir)?;
    let survivor = with_progress("reading the data", SurvivingNode::inspect(data_dir)).await?;
    for key in &survivor.damaged_keys {
        let key = key.to_string_lossy();
        writeln!(io::stderr(), "The value of {key:?} is unreadable.").context("standard error")?;
    }
    for key in &survivor.uncertain_keys {
        let key = key.to_string_lossy();
        let reason = "a transaction that can change it depends on an unreadable value";
        writeln!(io::stderr(), "Check {key:?} afterwards: {reason}.").context("standard error")?;
    }
    if let Some(lost) = survivor.lost_entries {
        anyhow::ensure!(
            options.omit_damaged,
            "cannot recover {}, because {lost}. Its last intact entry has term {}. Recover a node \
             with a more recent log, or pass --omit-damaged to lose the writes in those entries",
            data_dir.display(),
            survivor.summary.last_log_term
        );
        writeln!(io::stderr(), "Writes may be lost: {lost}.").context("standard error")?;
    }
    let is_complete = survivor.damaged_keys.is_empty() && survivor.uncertain_keys.is_empty();
    anyhow::ensure!(
        options.omit_damaged || is_complete,
        "cannot recover {}, because values are unreadable. Recover another node, or pass \
         --omit-damaged to leave out the unreadable keys",
        data_dir.display()
    );
    if let SurvivingState { name, cluster_id, is_sole_voter: true, .. } = &survivor.summary
        && is_complete
        && survivor.lost_entries.is_none()
        && !survivor.has_damaged_files
    {
        // This also happens if a script runs the command twice. Creating another cluster would lock
        // out nodes that have joined this one.
        return Ok(format!(
            "{name} in {} is already the only voter of cluster {cluster_id:032x}, so quorum is \
             not lost and nothing was changed. Start the node\n",
            data_dir.display()
        ));
    }
    if !options.trust_clock {
        check_clock(survivor.summary.clock_ms, "pass --trust-clock")?;
    }
    // Only the result goes to stdout. Other output goes to stderr.
    write!(io::stderr(), "{}", escape_lines(&format_surviving_state(&survivor.summary)))
        .context("standard error")?;
    if !options.yes {
        confirm(&survivor.summary.name)?;
    }
    let recovered = survivor.recover(token_policy(options.keep_tokens));
    let cluster = with_progress("writing the new cluster", recovered).await?;
    print_warnings(&cluster, data_dir)?;
    let mut text = format!(
        "{}{}{}\n{}",
        format_cluster(&cluster),
        format_counts(&cluster.counts),
        format_queues(&cluster.counts),
        format_next_steps(&cluster, data_dir)
    );
    if let Some(previous_data) = &cluster.previous_data {
        writeln!(text, "The previous data is kept in {}", previous_data.display())?;
    }
    Ok(text)
}

fn format_surviving_state(state: &SurvivingState) -> String {
    let SurvivingState {
        name,
        cluster_id,
        voters,
        is_sole_voter: _,
        last_log_index,
        last_log_term,
        committed_index,
        clock_ms,
        keys,
        data_bytes,
    } = state;
    let last_write = match clock_ms {
        0 => "No writes were recorded".to_owned(),
        ms => format!("Its last write was at {}", format_timestamp(*ms)),
    };
    format!(
        "\
{name} belongs to cluster {cluster_id:032x} with voters {}.
Its log ends at index {last_log_index}, term {last_log_term}, and is known to be committed up \
to index {committed_index}.
{last_write}. It has {keys} keys and {data_bytes} bytes of data.
Writes after index {last_log_index} that other nodes acknowledged will be lost. If you can start \
a majority of the voters, do that instead.
",
        voters.join(", ")
    )
}

/// Prompts on the terminal, and fails unless the user confirms.
fn confirm(name: &str) -> anyhow::Result<()> {
    let stdin = io::stdin();
    if !stdin.is_terminal() {
        bail!(
            "cannot ask for confirmation because stdin is not a terminal; nothing was changed. \
             Pass --yes to proceed"
        );
    }
    write!(io::stderr(), "Make {name} the only member of a new cluster? [y/N] ")?;
    let mut input = String::new();
    stdin.lock().read_line(&mut input)?;
    match input.trim().to_ascii_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => bail!("nothing was changed"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_shows_surviving_state_and_possible_loss() {
        let state = |clock_ms| SurvivingState {
            name: "n1".to_owned(),
            cluster_id: 0xab,
            voters: ["n1", "n2", "n3"].map(str::to_owned).to_vec(),
            is_sole_voter: false,
            last_log_index: 4711,
            last_log_term: 3,
            committed_index: 4700,
            clock_ms,
            keys: 2,
            data_bytes: 96,
        };
        let expected = "\
n1 belongs to cluster 000000000000000000000000000000ab with voters n1, n2, n3.
Its log ends at index 4711, term 3, and is known to be committed up to index 4700.
Its last write was at 2001-09-09T01:46:40Z. It has 2 keys and 96 bytes of data.
Writes after index 4711 that other nodes acknowledged will be lost. If you can start a majority of the voters, do that instead.
";
        assert_eq!(format_surviving_state(&state(1_000_000_000_000)), expected);
        assert!(
            format_surviving_state(&state(0)).contains("\nNo writes were recorded. It has 2 keys")
        );
    }
}
