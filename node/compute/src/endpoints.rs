//! Sets up `/cpu` and `/local_program`.

use prometheus::Registry;

use crate::cpu::{Cpu, CpuConfig};
use crate::local_program::LocalProgram;
use crate::local_program::config::LocalProgramConfig;
use crate::pool::ComputeMetrics;

/// The backends of the two compute endpoints.
pub struct Compute {
    pub cpu: Cpu,
    pub local_program: LocalProgram,
}

impl Compute {
    /// Creates both backends. Must be called within a Tokio runtime.
    pub fn new(
        cpu: &CpuConfig,
        local_program: LocalProgramConfig,
        registry: &Registry,
    ) -> anyhow::Result<Self> {
        let metrics = ComputeMetrics::register(registry)?;
        Ok(Self {
            cpu: Cpu::new(cpu, &metrics)?,
            local_program: LocalProgram::new(local_program, registry, &metrics)?,
        })
    }
}
