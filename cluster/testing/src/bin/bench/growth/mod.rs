//! `bench growth`: what ten times as much does to the cost of everything.
//!
//! One thing after the other grows, each time in clusters of its own: the keys on one node and on three, the length of
//! values, the nodes, the watch streams, the ages of one name. All figures are costs of one request, one change or one
//! key, so what stays the same in a column grows linearly at most.
//!
//! Known shortcomings: the nodes and the load share this machine's processors. Requests are told by the processor time of
//! all nodes, which does not depend on that, the rest by the time that goes by.

mod costs;
mod plot;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use clap::ValueEnum;
use comfy_table::Table;
use hearth_testing::streams;
use serde_json::{Value, json};

use self::costs::{Filled, Size, age_appends};
use crate::output;
use crate::setup::{self, ServerArguments};

/// Length of values where something else grows, in bytes.
const VALUE_BYTES: usize = 64;
/// Keys where something else grows.
const KEYS: u32 = 10_000;
/// All values of a length take so many bytes at most.
const VALUES_BYTES_MAX: usize = 64 << 20;
/// What a put and a get among the most keys may cost, in times of those among [`KEYS`].
const TIMES_MAX: f64 = 1.5;

/// Measure how costs scale with keys, value size, nodes, watchers and list length.
#[derive(clap::Args)]
pub struct Arguments {
    /// Dimensions to scale.
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = Growing::value_variants().to_vec())]
    only: Vec<Growing>,
    /// Maximum number of keys on a single node. Three-node clusters use a tenth of this.
    #[arg(long, default_value_t = 10_000_000, value_parser = clap::value_parser!(u32).range(10_000..=100_000_000))]
    keys_max: u32,
    /// Measurement time per request type, in seconds.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    /// Read results from a file written by --json instead of measuring.
    #[arg(long, value_name = "PATH", conflicts_with = "json")]
    from: Option<PathBuf>,
    /// Write the results to this file as JSON.
    #[arg(long, value_name = "PATH")]
    json: Option<PathBuf>,
    /// Write a plot of cost against key count to this file as SVG.
    #[arg(long, value_name = "PATH")]
    svg: Option<PathBuf>,
    #[command(flatten)]
    servers: ServerArguments,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Growing {
    /// Keys on one node.
    Keys,
    /// Keys on three nodes.
    Replicated,
    /// Value size.
    Values,
    /// Cluster size.
    Nodes,
    /// Idle watch streams.
    Watchers,
    /// Number of ages stored under one name.
    Ages,
}

impl Growing {
    /// What a column of its steps is called.
    fn unit(self) -> &'static str {
        match self {
            Self::Keys => "keys, one node",
            Self::Replicated => "keys, three nodes",
            Self::Values => "bytes of a value",
            Self::Nodes => "nodes",
            Self::Watchers => "watch streams",
            Self::Ages => "ages of the name",
        }
    }
}

/// Costs by their names.
type Costs = Vec<(String, f64)>;

/// What was found while one thing grew.
struct Series {
    growing: Growing,
    steps: Vec<(u32, Costs)>,
}

pub async fn run(arguments: Arguments) -> Result<()> {
    if let Some(path) = &arguments.from {
        let text = std::fs::read_to_string(path).with_context(|| format!("read {}", path.display()))?;
        let found = from_json(&text).with_context(|| format!("{} is of another program", path.display()))?;
        found.iter().for_each(|series| println!("\n{}", table(series)));
        return draw(&arguments, &found);
    }
    let machine = setup::print_machine()?;
    let mut found = Vec::new();
    for growing in &arguments.only {
        let series = Series { growing: *growing, steps: grow(*growing, &arguments).await? };
        println!("\n{}", table(&series));
        if let Some(times) = times_of_keys(&series) {
            println!("{times}");
        }
        found.push(series);
    }
    if let Some(path) = &arguments.json {
        let series: Vec<Value> = found.iter().map(Series::to_json).collect();
        let all = json!({ "machine": machine.to_string(), "series": series });
        write(path, &format!("{all:#}\n"))?;
    }
    draw(&arguments, &found)
}

fn draw(arguments: &Arguments, found: &[Series]) -> Result<()> {
    match &arguments.svg {
        Some(path) => write(path, &plot::svg(found).context("draw the plot")?),
        None => Ok(()),
    }
}

fn write(path: &Path, text: &str) -> Result<()> {
    std::fs::write(path, text).with_context(|| format!("write {}", path.display()))
}

async fn grow(growing: Growing, arguments: &Arguments) -> Result<Vec<(u32, Costs)>> {
    let window = Duration::from_secs(arguments.seconds);
    let servers = &arguments.servers;
    let tens = |from: u32, to: u32| {
        std::iter::successors(Some(from), |n| n.checked_mul(10)).take_while(move |n| *n <= to)
    };
    let usual = Size { nodes: 1, keys: KEYS, value_bytes: VALUE_BYTES };
    let mut steps = Vec::new();
    match growing {
        Growing::Keys | Growing::Replicated => {
            let (nodes, keys_max) = match growing {
                Growing::Keys => (1, arguments.keys_max),
                _ => (3, arguments.keys_max / 10),
            };
            for keys in tens(1000, keys_max) {
                let mut filled = Filled::start(servers, Size { nodes, keys, ..usual }, window).await?;
                let mut costs = filled.requests().await?;
                costs.extend(filled.upkeep().await?);
                steps.push((keys, costs));
            }
        }
        Growing::Values => {
            for value_bytes in [16, 256, 4 << 10, 64 << 10, 1 << 20] {
                let keys = KEYS.min(u32::try_from(VALUES_BYTES_MAX / value_bytes)?);
                let filled = Filled::start(servers, Size { keys, value_bytes, ..usual }, window).await?;
                steps.push((u32::try_from(value_bytes)?, filled.requests().await?));
            }
        }
        Growing::Nodes => {
            for nodes in [1, 3, 5, 7] {
                let filled = Filled::start(servers, Size { nodes, ..usual }, window).await?;
                steps.push((u32::try_from(nodes)?, filled.requests().await?));
            }
        }
        Growing::Watchers => {
            for watchers in [0, 100, 1000, 10_000] {
                let filled = Filled::start(servers, usual, window).await?;
                let streams = streams::open_idle(filled.node(), watchers).await?;
                steps.push((u32::try_from(watchers)?, filled.requests().await?));
                drop(streams);
            }
        }
        Growing::Ages => {
            let filled = Filled::start(servers, usual, window).await?;
            for ages in [0, 1_000_000] {
                steps.push((ages, age_appends(&filled, ages).await?));
            }
        }
    }
    Ok(steps)
}

fn table(series: &Series) -> Table {
    let names = series.steps.first().into_iter().flat_map(|(_, costs)| costs).map(|(name, _)| name.as_str());
    let mut table = output::table(0, std::iter::once(series.growing.unit()).chain(names));
    for (step, costs) in &series.steps {
        let costs = costs.iter().map(|(_, cost)| format!("{cost:.*}", usize::from(*cost < 100.0)));
        table.add_row(std::iter::once(step.to_string()).chain(costs));
    }
    table
}

/// What a put and a get among the most keys cost, in times of those among [`KEYS`].
fn times_of_keys(series: &Series) -> Option<String> {
    if !matches!(series.growing, Growing::Keys | Growing::Replicated) {
        return None;
    }
    let (most, costs) = series.steps.last()?;
    let (_, few) = series.steps.iter().find(|(keys, _)| *keys == KEYS)?;
    let times = |at: usize| Some(costs.get(at)?.1 / few.get(at)?.1);
    let (put, get) = (times(0)?, times(1)?);
    Some(format!(
        "among {most} keys a put costs {put:.2} times that among {KEYS}, a get {get:.2} times; target at most {TIMES_MAX:.2}"
    ))
}

impl Series {
    fn to_json(&self) -> Value {
        json!({ "growing": self.growing.unit(), "steps": self.steps })
    }
}

fn from_json(text: &str) -> Result<Vec<Series>> {
    let all: Value = serde_json::from_str(text)?;
    let series = all["series"].as_array().context("series")?;
    let read = series.iter().map(|series| {
        let is_it = |growing: &&Growing| series["growing"] == growing.unit();
        let growing = *Growing::value_variants().iter().find(is_it).context("growing")?;
        Ok(Series { growing, steps: serde_json::from_value(series["steps"].clone())? })
    });
    read.collect()
}
