//! Per-round results and the summary table.

use std::collections::BTreeMap;
use std::time::Instant;

use comfy_table::Table;
use hearth_testing::fault_injection::{Injection, Phase};
use hearth_testing::power_loss::rules::DirectorySemantics;

/// The accumulated results of all rounds.
#[derive(Debug, Default)]
pub struct Report {
    /// Number of completed rounds.
    pub rounds: usize,
    /// Number of failed rounds.
    pub failures: usize,
    /// Numbers of rounds and failures by phase, and by fault and target.
    cells: BTreeMap<Phase, BTreeMap<String, (usize, usize)>>,
}

impl Report {
    /// Records and prints a round. `preserved_writes` is the number of acknowledged writes if all
    /// were preserved, and `None` if the round failed.
    pub fn record_round(
        &mut self,
        cluster: usize,
        semantics: DirectorySemantics,
        injection: Injection,
        started: Instant,
        preserved_writes: Option<usize>,
    ) {
        self.rounds += 1;
        self.failures += usize::from(preserved_writes.is_none());
        let column = format!("{}, {:?}", injection.fault, injection.target).to_lowercase();
        let cell = self
            .cells
            .entry(injection.phase)
            .or_default()
            .entry(column)
            .or_default();
        *cell = (cell.0 + 1, cell.1 + usize::from(preserved_writes.is_none()));
        let result = preserved_writes.map_or("FAILED".to_owned(), |count| {
            format!("{count} acknowledged writes preserved")
        });
        let seconds = started.elapsed().as_secs_f64();
        println!(
            "{} cluster {cluster} ({semantics}): {injection}: {result} ({seconds:.1} s)",
            self.rounds
        );
    }

    /// Returns a table of passed and total rounds, by phase and fault.
    pub fn table(&self) -> Table {
        let mut columns: Vec<&String> = self.cells.values().flat_map(BTreeMap::keys).collect();
        columns.sort_unstable();
        columns.dedup();
        let mut table = Table::new();
        let mut header = vec!["survived".to_owned()];
        header.extend(columns.iter().map(|column| (*column).clone()));
        table.set_header(header);
        for (phase, cells) in &self.cells {
            let mut row = vec![format!("{phase:?}").to_lowercase()];
            row.extend(columns.iter().map(|column| match cells.get(*column) {
                Some((rounds, failures)) => format!("{} of {rounds}", rounds - failures),
                None => String::new(),
            }));
            table.add_row(row);
        }
        table
    }
}
