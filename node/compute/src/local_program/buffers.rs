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
    /// At least the length of `bytes`.
    reserved_bytes: usize,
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
        Buffer { bytes: Vec::new(), reserved_bytes: 0, usage_max, budget: Arc::clone(self) }
    }
}

impl Buffer {
    /// Makes room for `bytes` more.
    pub fn reserve(&mut self, bytes: usize) -> Result<(), BudgetExhausted> {
        let missing = (self.bytes.len() + bytes).saturating_sub(self.reserved_bytes);
        let add = |used: usize| Some(used + missing).filter(|used| *used <= self.usage_max);
        self.budget
            .used_bytes
            .try_update(Ordering::Relaxed, Ordering::Relaxed, add)
            .map_err(|_| BudgetExhausted { bytes_max: self.usage_max })?;
        self.reserved_bytes += missing;
        self.bytes.reserve(bytes);
        Ok(())
    }

    /// Appends `chunk`, which always succeeds within the room that has been reserved.
    pub fn push(&mut self, chunk: &[u8]) -> Result<(), BudgetExhausted> {
        if self.bytes.len() + chunk.len() > self.reserved_bytes {
            self.reserve(chunk.len())?;
        }
        self.bytes.extend_from_slice(chunk);
        Ok(())
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        self.budget.used_bytes.fetch_sub(self.reserved_bytes, Ordering::Relaxed);
    }
}

impl From<BudgetExhausted> for LocalProgramError {
    fn from(BudgetExhausted { bytes_max }: BudgetExhausted) -> Self {
        Self::InputMemory { bytes_max }
    }
}
