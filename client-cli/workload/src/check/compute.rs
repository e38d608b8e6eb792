//! Checks the sums returned by `/cpu`. They are random, but must be close to the expected mean.

use super::{Operation, Request, Response, Violation};

/// The mean of a sum of 100,000 samples from 0 to 100.
const MEAN: u32 = 5_000_000;
/// Ten standard deviations, each √(100,000 · (101² − 1) / 12). About one sum in 10²³ is farther
/// from the mean.
const DISTANCE_MAX: u32 = 92_200;

/// Returns a violation for each implausible sum.
pub fn check(operations: &[Operation]) -> Vec<Violation> {
    let sums = operations
        .iter()
        .enumerate()
        .filter(|(_, operation)| operation.request == Request::ComputeSum);
    let outliers = sums.filter_map(|(i, operation)| match operation.response {
        Response::Computed(sum) if sum.abs_diff(MEAN) > DISTANCE_MAX => Some((i, sum)),
        _ => None,
    });
    let violation = |(i, sum)| Violation {
        description: format!(
            "{sum} is not a plausible sum of 100,000 random numbers from 0 to 100"
        ),
        operations: vec![i],
    };
    outliers.map(violation).collect()
}
