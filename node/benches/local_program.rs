//! `cargo bench -p hearth-node --bench local_program`: measures runs per second of the bundled
//! program, without HTTP.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use hearth_node::compute::local_program::LocalProgram;
use hearth_node::compute::local_program::config::LocalProgramConfig;
use hearth_node::compute::pool::{ComputeMetrics, PoolConfig};
use prometheus::Registry;
use tokio::task::JoinSet;

const RUNS: u32 = 8000;
const CALLERS: u32 = 32;

#[tokio::main]
async fn main() -> Result<()> {
    let lock = tempfile::NamedTempFile::new()?;
    let config = LocalProgramConfig {
        program: env!("CARGO_BIN_EXE_very_important_value").into(),
        args: vec![lock.path().display().to_string()],
        env: Vec::new(),
        working_dir: "/".into(),
        timeout: Duration::from_secs(20),
        running_max: CALLERS as usize,
        queue_max: CALLERS as usize,
        output_bytes_max: 1024,
        memory_bytes_max: 1 << 30,
        files_max: 256,
        file_bytes_max: 1 << 20,
        pool: PoolConfig::OFF,
    };
    let registry = Registry::new();
    let program = LocalProgram::new(config, &registry, &ComputeMetrics::register(&registry)?)?;
    let start = Instant::now();
    let mut callers = JoinSet::new();
    for _ in 0..CALLERS {
        let program = program.clone();
        callers.spawn(async move {
            for _ in 0..RUNS / CALLERS {
                let status = program.run().await?.value;
                ensure!(status < 100, "exit status {status} is outside 0..100");
            }
            Ok(())
        });
    }
    while let Some(result) = callers.join_next().await {
        result??;
    }
    println!("{:.0} runs per second", f64::from(RUNS) / start.elapsed().as_secs_f64());
    Ok(())
}
