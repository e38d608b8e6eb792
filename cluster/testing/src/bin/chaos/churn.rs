//! `chaos churn`: members that change under load while nodes are killed, stopped and cut off, see [`hearth_testing::churn`].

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
    let began = Instant::now();
    let mut churn = Churn::start(seed::random(0)).await?;
    let ended = async {
        while churn.made() < arguments.changes {
            churn.step().await?;
        }
        churn.check().await
    };
    if let Err(error) = ended.await {
        return Err(error.context(format!("data and logs: {}", churn.keep().display())));
    }
    println!("{churn}, in {:.0} s", began.elapsed().as_secs_f64());
    Ok(())
}
