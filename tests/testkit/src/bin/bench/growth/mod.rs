//! `bench growth`: measures how costs change as the workload grows tenfold.
//!
//! Each dimension is scaled separately, on new clusters: the number of keys on one node and on
//! three, the value size, the number of nodes, the number of watch streams and the length of an age
//! list. All results are the CPU time per request, summed over the nodes, so they do not depend on
//! the load generator that shares this machine's CPUs.

mod costs;

use std::time::Duration;

use anyhow::Result;
use clap::ValueEnum;
use comfy_table::Table;

use self::costs::{ClusterSize, PopulatedCluster, age_append_costs};
use crate::output;
use crate::setup::{self, ServerArguments};

/// Value size while another dimension is scaled, in bytes.
const VALUE_BYTES: usize = 64;
/// Number of keys while another dimension is scaled.
const KEYS: u32 = 10_000;
/// Maximum total size of all values while the value size is scaled, in bytes.
const TOTAL_VALUE_BYTES_MAX: usize = 64 << 20;

/// Measure how costs scale with keys, value size, nodes, watchers and list length.
#[derive(clap::Args)]
pub struct Arguments {
    /// Dimensions to scale.
    #[arg(
        long,
        value_enum,
        value_delimiter = ',',
        default_values_t = Dimension::value_variants().to_vec()
    )]
    only: Vec<Dimension>,
    /// Maximum number of keys on a single node. Three-node clusters use a tenth of this.
    #[arg(
        long,
        default_value_t = 10_000_000,
        value_parser = clap::value_parser!(u32).range(10_000..=100_000_000)
    )]
    keys_max: u32,
    /// Measurement time per request type, in seconds.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    #[command(flatten)]
    servers: ServerArguments,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Dimension {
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

impl Dimension {
    /// Returns the heading of this dimension's column.
    fn heading(self) -> &'static str {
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

/// Named cost measurements.
type Costs = Vec<(&'static str, f64)>;

pub async fn run(arguments: Arguments) -> Result<()> {
    setup::print_machine()?;
    for dimension in &arguments.only {
        let steps = measure_dimension(*dimension, &arguments).await?;
        println!("\n{}", table(*dimension, &steps));
    }
    Ok(())
}

async fn measure_dimension(
    dimension: Dimension,
    arguments: &Arguments,
) -> Result<Vec<(u32, Costs)>> {
    let window = Duration::from_secs(arguments.seconds);
    let powers_of_ten = |from: u32, to: u32| {
        std::iter::successors(Some(from), |n| n.checked_mul(10)).take_while(move |n| *n <= to)
    };
    let start = |nodes, keys, value_bytes| {
        PopulatedCluster::start(
            &arguments.servers,
            ClusterSize { nodes, keys, value_bytes },
            window,
        )
    };
    let mut steps = Vec::new();
    match dimension {
        Dimension::Keys | Dimension::Replicated => {
            let (nodes, keys_max) = match dimension {
                Dimension::Keys => (1, arguments.keys_max),
                _ => (3, arguments.keys_max / 10),
            };
            for keys in powers_of_ten(1000, keys_max) {
                let populated = start(nodes, keys, VALUE_BYTES).await?;
                steps.push((keys, populated.request_costs().await?));
            }
        }
        Dimension::Values => {
            for value_bytes in [16, 256, 4 << 10, 64 << 10, 1 << 20] {
                let keys = KEYS.min(u32::try_from(TOTAL_VALUE_BYTES_MAX / value_bytes)?);
                let populated = start(1, keys, value_bytes).await?;
                steps.push((u32::try_from(value_bytes)?, populated.request_costs().await?));
            }
        }
        Dimension::Nodes => {
            for nodes in [1, 3, 5, 7] {
                let populated = start(nodes, KEYS, VALUE_BYTES).await?;
                steps.push((u32::try_from(nodes)?, populated.request_costs().await?));
            }
        }
        Dimension::Watchers => {
            for watchers in [0, 100, 1000, 10_000] {
                let populated = start(1, KEYS, VALUE_BYTES).await?;
                let streams = populated.open_idle_watches(watchers).await?;
                steps.push((watchers, populated.request_costs().await?));
                drop(streams);
            }
        }
        Dimension::Ages => {
            let populated = start(1, KEYS, VALUE_BYTES).await?;
            for ages in [0, 1_000_000] {
                steps.push((ages, age_append_costs(&populated, ages).await?));
            }
        }
    }
    Ok(steps)
}

fn table(dimension: Dimension, steps: &[(u32, Costs)]) -> Table {
    let names = steps.first().into_iter().flat_map(|(_, costs)| costs).map(|(name, _)| *name);
    let mut table = output::table(0, std::iter::once(dimension.heading()).chain(names));
    for (step, costs) in steps {
        let costs = costs.iter().map(|(_, cost)| format!("{cost:.*}", usize::from(*cost < 100.0)));
        table.add_row(std::iter::once(step.to_string()).chain(costs));
    }
    table
}
