//! Orders the rows of a transaction that has to be written in parts.
//!
//! A row must wait for the row that holds its target value. Rows that wait for each other, as after
//! a swap, need one request. The cluster enforces the index whatever this order is.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};

use hearth_client::history::KeyVersion;
use hearth_client::indexes::IndexInfo;
use hearthdb_model::index::IndexDefinition;

use super::plan::{Plan, Values};
use crate::support::failure::Failure;

/// Divides `edits` into groups that must be written atomically, in the order in which to write them.
/// The edits of a key stay together, and in order.
pub(super) fn order(
    plan: &Plan,
    edits: &[usize],
    indexes: &[IndexInfo],
) -> Result<Vec<Vec<usize>>, Failure> {
    let (mut rows, mut row_of_key) = (Vec::<Vec<usize>>::new(), HashMap::new());
    for edit in edits {
        let row = *row_of_key.entry(&plan.edits[*edit].key).or_insert(rows.len());
        rows.resize(row_of_key.len(), Vec::new());
        rows[row].push(*edit);
    }
    let definitions = indexes.iter().filter_map(IndexInfo::definition);
    let unique = Vec::from_iter(definitions.filter(IndexDefinition::is_unique));
    // No row waits unless another holds a value, so the revert of a delete reads nothing here.
    if unique.is_empty() || rows.iter().all(|edits| plan.edits[edits[0]].is_insert) {
        return Ok(rows);
    }
    let hasher = RandomState::new();
    let terms = |key: &str, version: Option<KeyVersion>| -> Vec<u64> {
        let hash = |index: &IndexDefinition| {
            let term = index.term(version.as_ref()?.bytes()).ok()??;
            Some(hasher.hash_one((index.name(), term)))
        };
        unique.iter().filter(|index| key.starts_with(index.prefix())).filter_map(hash).collect()
    };
    let (mut holders, mut wanted) = (HashMap::new(), Vec::new());
    for (row, edits) in rows.iter().enumerate() {
        let Values { key, current, mut target, .. } = plan.values(edits[0])?;
        if let [_, .., last] = edits[..] {
            target = plan.values(last)?.target;
        }
        holders.extend(terms(&key, current).into_iter().map(|term| (term, row)));
        wanted.push(terms(&key, target));
    }
    let waits_for = wanted
        .iter()
        .map(|terms| terms.iter().filter_map(|term| holders.get(term).copied()).collect());
    let groups = components(waits_for.collect()).into_iter();
    Ok(groups.map(|group| group.iter().flat_map(|row| &rows[*row]).copied().collect()).collect())
}

/// Returns the strongly connected components of a graph, each after all that it has an edge to
/// (Kosaraju's algorithm).
fn components(edges: Vec<Vec<usize>>) -> Vec<Vec<usize>> {
    let mut reversed = vec![Vec::new(); edges.len()];
    for (from, targets) in edges.iter().enumerate() {
        targets.iter().for_each(|to| reversed[*to].push(from));
    }
    let finished = depth_first(reversed, 0..edges.len()).concat();
    depth_first(edges, finished.into_iter().rev())
}

/// Returns the nodes that each root newly reaches, in postorder. A chain can be as long as a table,
/// so this does not recurse.
fn depth_first(mut edges: Vec<Vec<usize>>, roots: impl Iterator<Item = usize>) -> Vec<Vec<usize>> {
    let mut visited = vec![false; edges.len()];
    let mut visit = |node: usize| (!std::mem::replace(&mut visited[node], true)).then_some(node);
    let trees = roots.filter_map(|root| {
        let (mut tree, mut path) = (Vec::new(), vec![visit(root)?]);
        while let Some(&node) = path.last() {
            match edges[node].pop() {
                Some(next) => path.extend(visit(next)),
                None => tree.extend(path.pop()),
            }
        }
        Some(tree)
    });
    trees.collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn cycle_is_one_group_between_its_dependencies_and_its_dependents() {
        let mut groups = super::components(vec![vec![3], vec![0], vec![2], vec![4], vec![3, 2]]);
        groups.iter_mut().for_each(|group| group.sort_unstable());
        assert_eq!(groups, [vec![2], vec![3, 4], vec![0], vec![1]]);
    }
}
