//! What came of each round, and the table of all.

use std::collections::BTreeMap;
use std::time::Instant;

use comfy_table::Table;
use hearth_testing::fault_injection::{Injection, Moment};
use hearth_testing::power_loss::rules::Names;

/// What came out so far.
#[derive(Debug, Default)]
pub struct Report {
    /// Rounds so far.
    pub rounds: usize,
    /// Those that a cluster did not survive.
    pub failures: usize,
    /// Rounds and failures by moment, and by fault and nodes.
    cells: BTreeMap<Moment, BTreeMap<String, (usize, usize)>>,
}

impl Report {
    /// Notes a round, and how many writes it had acknowledged if all of them survived it.
    pub fn add(
        &mut self,
        cluster: usize,
        names: Names,
        injection: Injection,
        begun: Instant,
        survived: Option<usize>,
    ) {
        self.rounds += 1;
        self.failures += usize::from(survived.is_none());
        let column = format!("{}, {:?}", injection.fault, injection.target).to_lowercase();
        let cell = self.cells.entry(injection.moment).or_default().entry(column).or_default();
        *cell = (cell.0 + 1, cell.1 + usize::from(survived.is_none()));
        let result =
            survived.map_or("FAILED".to_owned(), |count| format!("{count} acknowledged writes are there"));
        let took = begun.elapsed().as_secs_f64();
        println!("{} cluster {cluster} ({names}): {injection}: {result} ({took:.1} s)", self.rounds);
    }

    /// Survived rounds of all rounds, by moment and fault.
    pub fn table(&self) -> Table {
        let mut columns: Vec<&String> = self.cells.values().flat_map(BTreeMap::keys).collect();
        columns.sort_unstable();
        columns.dedup();
        let mut table = Table::new();
        let mut header = vec!["survived".to_owned()];
        header.extend(columns.iter().map(|column| (*column).clone()));
        table.set_header(header);
        for (moment, cells) in &self.cells {
            let mut row = vec![format!("{moment:?}").to_lowercase()];
            row.extend(columns.iter().map(|column| match cells.get(*column) {
                Some((rounds, failures)) => format!("{} of {rounds}", rounds - failures),
                None => String::new(),
            }));
            table.add_row(row);
        }
        table
    }
}
