//! The memory for the input and output of programs.
//!
//! An input is accepted only while half of the budget stays free. The other half is for the output of
//! the runs in progress, which could no longer be refused.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::local_program::error::LocalProgramError;

/// The number of bytes that all buffers of a node may hold together.
#[derive(Debug)]
pub(super) struct BufferBudget {
    bytes_max: usize,
    used_bytes: AtomicUsize,
}

/// The input or output of one run. It counts towards the budget until it is dropped.
#[derive(Debug)]
pub struct Buffer {
    bytes: Vec<u8>,
    /// The usage of the budget up to which this buffer may grow.
    usage_max: usize,
    budget: Arc<BufferBudget>,
}

/// The budget cannot hold more bytes now.
#[derive(Debug)]
pub struct BudgetExhausted {
    pub(super) bytes_max: usize,
}

impl BufferBudget {
    pub(super) fn new(bytes_max: usize) -> Arc<Self> {
        Arc::new(Self { bytes_max, used_bytes: AtomicUsize::new(0) })
    }

    pub(super) fn input(self: &Arc<Self>) -> Buffer {
        self.buffer(self.bytes_max / 2)
    }

    pub(super) fn output(self: &Arc<Self>) -> Buffer {
        self.buffer(self.bytes_max)
    }

    fn buffer(self: &Arc<Self>, usage_max: usize) -> Buffer {
        Buffer { bytes: Vec::new(), usage_max, budget: Arc::clone(self) }
    }
}

impl Buffer {
    /// Fails unless `bytes` more would fit now.
    pub fn check(&self, bytes: usize) -> Result<(), BudgetExhausted> {
        let used_bytes = self.budget.used_bytes.load(Ordering::Relaxed);
        self.usage_with(used_bytes, bytes).map(drop).ok_or_else(|| self.exhausted())
    }

    /// Appends `chunk`, if it fits.
    pub fn push(&mut self, chunk: &[u8]) -> Result<(), BudgetExhausted> {
        let add = |used_bytes| self.usage_with(used_bytes, chunk.len());
        let added = self.budget.used_bytes.try_update(Ordering::Relaxed, Ordering::Relaxed, add);
        added.map_err(|_| self.exhausted())?;
        self.bytes.extend_from_slice(chunk);
        Ok(())
    }

    fn usage_with(&self, used_bytes: usize, more_bytes: usize) -> Option<usize> {
        Some(used_bytes + more_bytes).filter(|bytes| *bytes <= self.usage_max)
    }

    fn exhausted(&self) -> BudgetExhausted {
        BudgetExhausted { bytes_max: self.usage_max }
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        self.budget.used_bytes.fetch_sub(self.bytes.len(), Ordering::Relaxed);
    }
}

impl From<BudgetExhausted> for LocalProgramError {
    fn from(BudgetExhausted { bytes_max }: BudgetExhausted) -> Self {
        Self::InputMemory { bytes_max }
    }
}
