//! Checks age lists. They cannot be watched, but they are append-only, so the final list gives the
//! order of all writes.

use std::collections::BTreeMap;

use super::{Operation, Request, Response, Violation};

/// Checks the responses for each list against `lists`, which holds the final contents of all lists.
pub fn check(operations: &[Operation], lists: &BTreeMap<u32, Vec<u8>>) -> Vec<Violation> {
    let mut by_list = BTreeMap::<u32, Vec<usize>>::new();
    for (i, operation) in operations.iter().enumerate() {
        if let Request::Append { list, .. } | Request::ListAges(list) = operation.request {
            by_list.entry(list).or_default().push(i);
        }
    }
    by_list
        .iter()
        .flat_map(|(list, indexes)| {
            check_list(operations, indexes, lists.get(list).map_or(&[], Vec::as_slice))
        })
        .collect()
}

fn check_list(operations: &[Operation], indexes: &[usize], ages: &[u8]) -> Vec<Violation> {
    let mut violations = Vec::new();
    let mut report = |description: String, operations: Vec<usize>| {
        violations.push(Violation { description, operations })
    };
    let position_in_list = |age: u8| ages.iter().position(|other| *other == age);
    // The revision of each age, if a response reported it.
    let mut revisions: Vec<Option<u64>> = vec![None; ages.len()];
    let mut appended = vec![None; ages.len()];
    for i in indexes {
        let Request::Append { age, .. } = operations[*i].request else {
            continue;
        };
        let Some(position_in_list) = position_in_list(age) else {
            if matches!(operations[*i].response, Response::Applied { .. }) {
                report("lost: an acknowledged age is missing".to_owned(), vec![*i]);
            }
            continue;
        };
        appended[position_in_list] = Some(*i);
        match operations[*i].response {
            Response::Applied { revision } => revisions[position_in_list] = Some(revision),
            Response::Rejected => report("a rejected age is present".to_owned(), vec![*i]),
            _ => {}
        }
    }
    for (number, (age, append)) in ages.iter().zip(&appended).enumerate() {
        if position_in_list(*age) != Some(number) {
            report(
                format!("applied twice: age {age} appears more than once"),
                append.iter().copied().collect(),
            );
        } else if append.is_none() {
            report(format!("age {age} is present, but was never appended"), Vec::new());
        }
    }
    let known_revisions: Vec<_> = revisions
        .iter()
        .zip(&appended)
        .filter_map(|(revision, append)| revision.zip(*append))
        .collect();
    for pair in known_revisions.windows(2).filter(|pair| pair[0].0 >= pair[1].0) {
        report("two ages are not in revision order".to_owned(), vec![pair[0].1, pair[1].1]);
    }
    for i in indexes {
        let Response::Listed { revision: response_revision, ages: observed } =
            &operations[*i].response
        else {
            continue;
        };
        if !ages.starts_with(observed) {
            report(
                format!("a read returned {observed:?}, which is not a prefix of {ages:?}"),
                vec![*i],
            );
            continue;
        }
        // The read must contain exactly the ages appended up to its revision.
        let mismatch = revisions.iter().enumerate().find(|(position_in_list, revision)| {
            revision.is_some_and(|revision| {
                (revision <= *response_revision) != (*position_in_list < observed.len())
            })
        });
        if let Some((position_in_list, _)) = mismatch {
            let description = format!(
                "a read at revision {response_revision} returned {} ages, which does not match \
                 the list at that revision",
                observed.len()
            );
            report(description, appended[position_in_list].into_iter().chain([*i]).collect());
        }
    }
    violations
}
