//! Orders the rows that a unique index has refused.
//!
//! A row must wait for the row that holds its target value. Rows that wait for each other, as after
//! a swap, need one transaction. The cluster enforces the index whatever this order is.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};

use hearth_client::indexes::IndexInfo;
use serde_json::Value;

use super::plan::Plan;
use crate::commands::kv::export_format::Line;
use crate::support::failure::Failure;

/// Divides `rows` into groups that must be written atomically, in the order in which to write them.
pub(super) fn order(
    plan: &Plan,
    rows: &[usize],
    indexes: &[IndexInfo],
) -> Result<Vec<Vec<usize>>, Failure> {
    let hasher = RandomState::new();
    let terms = |key: &str, line: Option<Line>| -> Vec<u64> {
        // A value that is not JSON is in no index.
        let text = line.and_then(|line| line.text).unwrap_or_default();
        let row = serde_json::from_str(&text).unwrap_or(Value::Null);
        let hash = |name: &str| Some(hasher.hash_one((name, unique_fields(name, key, &row)?)));
        indexes.iter().filter_map(|index| hash(&index.name)).collect()
    };
    let (mut holders, mut wanted) = (HashMap::new(), Vec::new());
    for (node, row) in rows.iter().enumerate() {
        let entry = plan.entry(*row)?;
        holders.extend(terms(&entry.key, entry.current).into_iter().map(|term| (term, node)));
        wanted.push(terms(&entry.key, entry.target));
    }
    let waits_for = wanted
        .iter()
        .map(|terms| terms.iter().filter_map(|term| holders.get(term).copied()).collect());
    let mut groups = components(waits_for.collect());
    groups.iter_mut().flatten().for_each(|node| *node = rows[*node]);
    Ok(groups)
}

/// Returns the fields of `row` that must be unique in the index with this name, if there are any.
fn unique_fields<'a>(index: &str, key: &str, row: &'a Value) -> Option<Vec<&'a Value>> {
    let (_, fields) = index.rsplit_once(":unique:").filter(|(table, _)| key.starts_with(table))?;
    let field = |path: &str| path.split('.').try_fold(row, |value, name| value.get(name));
    fields.split(',').map(|path| field(path).filter(|value| !value.is_null())).collect()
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
