//! Summarizes the rounds in a table of medians and of ratios between Hearth and the other systems.

use std::fmt;

use comfy_table::presets::ASCII_MARKDOWN;
use comfy_table::{CellAlignment, Table};

use super::options::System;
use super::round::{METRICS, Round};
use crate::output::median;
use crate::requests::Operation;

/// Maximum fraction of failed requests for a result to be valid.
const ERROR_RATIO_MAX: f64 = 0.001;
/// Utilization of the client thread above which the client, not the servers, is the bottleneck.
const CLIENT_UTILIZATION_MAX: f64 = 0.9;
/// CPU usage, in cores, above which idle servers or unrelated processes are reported as
/// interference.
const NOISE_CORES_MAX: f64 = 0.1;

/// The results of a benchmark run.
#[derive(Debug)]
pub struct Report {
    /// Names and versions of the servers under test.
    pub programs: Vec<String>,
    /// Rounds in execution order.
    pub rounds: Vec<Round>,
}

impl Report {
    fn matching_rounds(
        &self,
        operation: Operation,
        connections: u32,
        system: System,
    ) -> Vec<&Round> {
        let is_match = |round: &&Round| {
            round.operation == operation
                && round.connections == connections
                && round.system == system
        };
        self.rounds.iter().filter(is_match).collect()
    }

    fn table(&self) -> Table {
        let mut table = Table::new();
        table.load_style(ASCII_MARKDOWN);
        let mut header = vec!["operation", "conn", "system", "op/s", "min..max"];
        header.extend(METRICS.iter().skip(1).map(|(name, ..)| *name));
        header.push("errors");
        table.set_header(header);
        let mut seen_cells = Vec::new();
        for round in &self.rounds {
            let cell = (round.operation, round.connections);
            if seen_cells.contains(&cell) {
                continue;
            }
            seen_cells.push(cell);
            let hearth = self.matching_rounds(cell.0, cell.1, System::Hearth);
            let others = [System::Baseline, System::PeerTls, System::Https, System::Etcd]
                .map(|system| self.matching_rounds(cell.0, cell.1, system));
            for rounds in std::iter::once(&hearth).chain(&others) {
                if let Some(first) = rounds.first() {
                    table.add_row(measured_row(first, rounds));
                }
            }
            for other in &others {
                if let (Some(_), Some(first)) = (hearth.first(), other.first()) {
                    table.add_row(ratio_row(cell, first.system, &hearth, other));
                }
            }
        }
        for column in table.column_iter_mut().skip(3) {
            column.set_cell_alignment(CellAlignment::Right);
        }
        table
    }

    /// Returns warnings about conditions that may have distorted the results.
    fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        for round in &self.rounds {
            let Round { operation, connections, system, number, .. } = round;
            let mut warn = |text: String| {
                warnings
                    .push(format!("{operation} {connections} {system}, round {number}: {text}"));
            };
            if let Some(error) = &round.first_error {
                warn(format!("{} errors, first: {error}", round.errors));
            }
            if round.client_utilization > CLIENT_UTILIZATION_MAX {
                warn(format!(
                    "the client was the bottleneck: its thread was {:.0}% busy",
                    round.client_utilization * 100.0
                ));
            }
            if round.idle_servers_cores > NOISE_CORES_MAX {
                warn(format!("idle servers used {:.2} cores", round.idle_servers_cores));
            }
            if round.unrelated_cores > NOISE_CORES_MAX {
                warn(format!("unrelated processes used {:.2} cores", round.unrelated_cores));
            }
            if round.leader_changed {
                warn("the leader changed".to_owned());
            }
        }
        warnings
    }
}

impl fmt::Display for Report {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(out, "{}\n\n{}", self.programs.join(", "), self.table())?;
        for warning in self.warnings() {
            writeln!(out, "- {warning}")?;
        }
        Ok(())
    }
}

fn measured_row(first: &Round, rounds: &[&Round]) -> Vec<String> {
    let throughputs = || rounds.iter().map(|round| round.metrics[0]);
    let (min, max) =
        (throughputs().fold(f64::INFINITY, f64::min), throughputs().fold(0.0_f64, f64::max));
    let mut row =
        vec![first.operation.to_string(), first.connections.to_string(), first.system.to_string()];
    let mut medians = METRICS
        .iter()
        .zip(medians(rounds))
        .map(|((.., decimals), value)| format!("{value:.decimals$}"));
    row.extend(medians.next());
    row.push(format!("{min:.0}..{max:.0}"));
    row.extend(medians);
    row.push(format_errors(rounds));
    row
}

fn ratio_row(
    cell: (Operation, u32),
    other_system: System,
    hearth: &[&Round],
    other: &[&Round],
) -> Vec<String> {
    let mut row = vec![cell.0.to_string(), cell.1.to_string(), format!("hearth/{other_system}")];
    let mut ratios = medians(hearth)
        .into_iter()
        .zip(medians(other))
        .map(|(ours, theirs)| format_ratio(ours, theirs));
    row.extend(ratios.next());
    row.push(String::new());
    row.extend(ratios);
    row.push(String::new());
    row
}

fn medians(rounds: &[&Round]) -> [f64; METRICS.len()] {
    std::array::from_fn(|measure| {
        median(rounds.iter().map(|round| round.metrics[measure]).collect())
    })
}

fn format_ratio(ours: f64, theirs: f64) -> String {
    let ratio = ours / theirs;
    if ratio.is_finite() { format!("{ratio:.2}") } else { "-".to_owned() }
}

/// Formats the total number of errors in all rounds, marking the result as invalid if there are too
/// many.
fn format_errors(rounds: &[&Round]) -> String {
    let errors: u64 = rounds.iter().map(|round| round.errors).sum();
    let operations: u64 = rounds.iter().map(|round| round.operations).sum();
    let is_valid =
        operations > 0 && errors as f64 <= (operations + errors) as f64 * ERROR_RATIO_MAX;
    if is_valid { errors.to_string() } else { format!("{errors} INVALID") }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn round(system: System, number: u32, throughput: f64, errors: u64) -> Round {
        Round {
            operation: Operation::Put,
            connections: 64,
            system,
            number,
            operations: 10_000,
            errors,
            first_error: (errors > 0).then(|| "refused".to_owned()),
            metrics: [throughput, 1.0, 2.0, 4.0, 80.0, 10.0],
            idle_servers_cores: 0.0,
            unrelated_cores: 0.0,
            client_utilization: 0.5,
            leader_changed: false,
        }
    }

    #[test]
    fn medians_and_ratios() {
        assert_eq!(median(vec![3.0, 1.0, 2.0]), 2.0);
        assert_eq!(median(vec![4.0, 1.0, 2.0, 3.0]), 2.5);
        assert!(median(Vec::new()).is_nan());
        assert_eq!(format_ratio(3.0, 2.0), "1.50");
        assert_eq!(format_ratio(3.0, 0.0), "-");
        assert_eq!(format_ratio(f64::NAN, 1.0), "-");
    }

    #[test]
    fn too_many_errors_make_a_cell_invalid() {
        let count = |count| format_errors(&[&round(System::Etcd, 1, 1.0, count)]);
        assert_eq!((count(0), count(10)), ("0".to_owned(), "10".to_owned()));
        assert_eq!(count(11), "11 INVALID");
        let none = Round { operations: 0, ..round(System::Etcd, 1, 0.0, 0) };
        assert_eq!(format_errors(&[&none]), "0 INVALID");
    }

    #[test]
    fn rows_show_medians_range_and_ratio() {
        let rounds = [(1, 300.0), (2, 100.0), (3, 200.0)].map(|(number, rate)| {
            [round(System::Hearth, number, rate, 0), round(System::Etcd, number, rate / 2.0, 0)]
        });
        let report = Report { programs: Vec::new(), rounds: rounds.concat() };
        let table = report.table().to_string();
        let lines: Vec<Vec<&str>> =
            table.lines().map(|line| line.split('|').map(str::trim).collect()).collect();
        assert_eq!(lines.len(), 5, "{table}");
        assert_eq!(lines[2][1..7], ["put", "64", "hearth", "200", "100..300", "1.000"], "{table}");
        assert_eq!(lines[3][1..7], ["put", "64", "etcd", "100", "50..150", "1.000"], "{table}");
        assert_eq!(lines[4][1..7], ["put", "64", "hearth/etcd", "2.00", "", "1.00"], "{table}");
    }
}
