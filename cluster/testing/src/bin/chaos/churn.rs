//! `chaos churn`: membership changes under load while nodes are killed, paused and partitioned. See
//! [`hearth_testing::churn`].

use std::time::Instant;

use anyhow::Result;
use hearth_testing::churn::Churn;
use hearth_testing::seed;

/// Change the membership under load and faults, and check that no acknowledged write is lost.
#[derive(clap::Args)]
pub struct Arguments {
    /// Number of successful membership changes to make.
    #[arg(long, default_value_t = 200)]
    changes: usize,
}

pub async fn run(arguments: Arguments) -> Result<()> {
    let started = Instant::now();
    let mut churn = Churn::start(seed::rng(0)).await?;
    let test = async {
        while churn.changes_applied() < arguments.changes {
            churn.step().await?;
        }
        churn.check().await
    };
    if let Err(error) = test.await {
        return Err(
            error.context(format!("data and logs: {}", churn.preserve_data_dir().display()))
        );
    }
    println!("{churn}, in {:.0} s", started.elapsed().as_secs_f64());
    Ok(())
}
