//! Per-round results and the summary table.

use std::collections::BTreeMap;
use std::time::Instant;

use comfy_table::Table;
use hearthdb_testkit::fault_injection::{Injection, Phase};
use hearthdb_testkit::power_loss::rules::DirectorySemantics;

/// The accumulated results of all rounds.
#[derive(Debug, Default)]
pub struct Report {
    /// Number of completed rounds.
    pub rounds: usize,
    /// Number of failed rounds.
    pub failures: usize,
    /// Numbers of rounds and failures by phase, and by fault and target.
    cells: BTreeMap<Phase, BTreeMap<String, (usize, usize)>>,
    /// Number of faults by phase, and by the step that they interrupted.
    steps: BTreeMap<(Phase, String), usize>,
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
        let cell = self.cells.entry(injection.phase).or_default().entry(column).or_default();
        *cell = (cell.0 + 1, cell.1 + usize::from(preserved_writes.is_none()));
        let result = preserved_writes
            .map_or("FAILED".to_owned(), |count| format!("{count} acknowledged writes preserved"));
        let seconds = started.elapsed().as_secs_f64();
        println!(
            "{} cluster {cluster} ({semantics}): {injection}: {result} ({seconds:.1} s)",
            self.rounds
        );
    }

    /// Counts a fault that interrupted `step`, ignoring the numbers in its file name.
    pub fn record_step(&mut self, phase: Phase, step: &str) {
        let (action, file) = step.split_once(' ').unwrap_or((step, ""));
        let mut words = file.split(['-', '.']);
        let is_name = |word: &&str| word.bytes().all(|byte| byte.is_ascii_lowercase());
        let kind = words.find(is_name).unwrap_or("file");
        *self.steps.entry((phase, format!("{action} {kind}"))).or_default() += 1;
    }

    /// Returns a table of the number of faults that interrupted each step.
    pub fn step_table(&self) -> Table {
        let mut table = Table::new();
        table.set_header(["phase", "interrupted step", "faults"]);
        for ((phase, step), count) in &self.steps {
            table.add_row([format!("{phase:?}").to_lowercase(), step.clone(), count.to_string()]);
        }
        table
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
