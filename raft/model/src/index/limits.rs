//! The limits of indexes. They decide the results of commands, so each feature level keeps its own.

use crate::level::LEVEL_13;

/// The limits at one feature level.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IndexLimits {
    /// Maximum number of indexes in a cluster.
    pub indexes_max: usize,
    /// Maximum number of indexes whose prefixes match one key.
    pub row_indexes_max: usize,
    /// Maximum length of a term. It bounds the memory that an index needs for a row.
    pub term_bytes_max: usize,
}

impl IndexLimits {
    /// The limits below feature level 13.
    pub const ORIGINAL: Self = Self { indexes_max: 256, row_indexes_max: 8, term_bytes_max: 512 };
    /// The limits at the newest level.
    pub const LATEST: Self = Self { indexes_max: 4096, row_indexes_max: 32, term_bytes_max: 2700 };

    /// Returns the limits at a feature level.
    pub fn at(level: u16) -> Self {
        if level >= LEVEL_13 { Self::LATEST } else { Self::ORIGINAL }
    }

    /// Returns the limit that one more index on `prefix` would exceed, given the prefix of each other
    /// index.
    pub fn exceeded_by(self, prefix: &str, others: &[&str]) -> Option<usize> {
        let mut nested = Vec::from_iter(others.iter().copied().filter(|it| it.starts_with(prefix)));
        let outer = others.iter().filter(|it| it.len() < prefix.len() && prefix.starts_with(**it));
        let outer = outer.count();
        // In this order, the prefixes of a text precede it, so a stack holds those that match one row.
        nested.sort_unstable();
        let (mut matching, mut deepest) = (Vec::<&str>::new(), 0);
        for table in nested {
            while matching.pop_if(|last| !table.starts_with(*last)).is_some() {}
            matching.push(table);
            deepest = deepest.max(matching.len());
        }
        if outer + deepest >= self.row_indexes_max {
            return Some(self.row_indexes_max);
        }
        (others.len() >= self.indexes_max).then_some(self.indexes_max)
    }
}
