//! Serializability, and reads of a transaction's own writes.

use std::iter::repeat_with;
use std::ops::{Bound, Range};

use futures_util::future::try_join_all;
use hearth::{Result, Store};
use hearthdb_testkit::seed;
use rand::RngExt;
use rand::rngs::StdRng;

use super::model::{CheckedTable, Query, Schedule, Step};
use super::{GROUPS, ROWS};
use crate::backends::on_both;

on_both!(anomalies, conflicts_are_exact, random_schedules, lists_of_two_pages);

/// The anomalies of <https://github.com/ept/hermitage>. `r` reads and `w` writes the row 0 or 2, and
/// `r*` reads both. The transactions between the bars commit while the outer one is open.
const ANOMALIES: [(&str, &str); 12] = [
    ("G0", "w0 | w0 w2 | w2"),
    ("G1a", "w0 | r0 | abort"),
    ("G1b", "w0 | r0 | w0"),
    ("G1c", "w0 r2 | w2 r0 |"),
    ("OTV", "r0 | w0 w2 | w0 w2 | r2 r0"),
    ("PMP", "r* | w2 | r*"),
    ("P4", "r0 | r0 w0 | w0"),
    ("G-single", "r0 | r0 r2 w0 w2 | r2"),
    ("G-single in a refusal", "r0 | w0 w2 | r2 abort"),
    ("G2-item", "r0 r2 | r0 r2 w2 | w0"),
    ("G2", "r* | r* w0 | w2"),
    ("G2 with two edges", "r* | w0 | r* | w2"),
];

type Read = fn(Range<u64>) -> Vec<Step>;
type Write = fn(u64, i64) -> Step;

const READS: [Read; 8] = [
    |rows| rows.map(Step::Get).collect(),
    |rows| vec![Step::List(Query::new(rows))],
    |rows| vec![Step::List(Query { limit: Some(1), ..Query::new(rows) })],
    |rows| vec![Step::List(Query { offset: 1, ..Query::new(rows) })],
    |rows| vec![Step::List(Query { is_reverse: true, limit: Some(4), ..Query::new(rows) })],
    |rows| vec![Step::Names(Query::new(rows))],
    |rows| vec![Step::Count(Query::new(rows))],
    |rows| vec![Step::DeleteRange(rows)],
];

/// An insert, an update and a delete, with their initial rows. The odd rows reveal an offset.
const WRITES: [(Write, &[u64]); 3] =
    [(Step::Put, &[1, 3]), (Step::Put, &[0, 1, 2, 3]), (|row, _| Step::Delete(row), &[0, 1, 2, 3])];

fn parse(text: &str, read: Read, write: Write) -> Schedule {
    let mut others = Vec::from_iter(text.split('|').zip(1..).map(|(part, value)| {
        Vec::from_iter(part.split_whitespace().flat_map(|word| match word {
            "r0" => read(0..2),
            "r2" => read(2..4),
            "r*" => read(0..4),
            "w0" => vec![write(0, value)],
            "w2" => vec![write(2, value)],
            "abort" => vec![Step::Abort],
            _ => panic!("unknown step {word}"),
        }))
    }));
    Schedule { before: others.remove(0), after: others.pop().unwrap(), others }
}

async fn anomalies(store: Store) -> Result<()> {
    let (store, mut groups) = (&store, 0_u64..);
    for (name, text) in ANOMALIES {
        for (write, rows) in WRITES {
            let checks = READS.into_iter().zip(&mut groups).map(|(read, group)| async move {
                let mut table =
                    CheckedTable::new(store, GROUPS.within(group), rows.to_vec()).await?;
                table.check(name, parse(text, read, write)).await
            });
            try_join_all(checks).await?;
        }
    }
    Ok(())
}

async fn conflicts_are_exact(store: Store) -> Result<()> {
    use Step::{Add, Count, Delete, Get, List, Put};
    let first = |limit| List(Query { limit: Some(limit), ..Query::new(..) });
    let last = |limit| List(Query { limit: Some(limit), is_reverse: true, ..Query::new(..) });
    let cases = [
        ("a pop and an append", vec![first(1), Delete(2)], vec![Put(7, 1)], 1),
        ("a pop and a prepend", vec![first(1), Delete(2)], vec![Put(1, 1)], 2),
        ("a full page in reverse", vec![last(2)], vec![Put(3, 1)], 1),
        ("the last row of a page", vec![first(2)], vec![Put(4, 1)], 2),
        ("the last row in reverse", vec![last(2)], vec![Put(4, 1)], 2),
        ("a short page", vec![first(4)], vec![Put(7, 1)], 2),
        ("a short page in reverse", vec![last(4)], vec![Put(1, 1)], 2),
        ("a page that an own delete shortens", vec![Delete(2), first(3)], vec![Put(7, 1)], 2),
        ("an unchanged count", vec![first(4)], vec![Delete(2), Put(3, 1)], 2),
        ("an own insert", vec![Put(3, 1), first(9), Count(Query::new(..))], vec![], 1),
        ("two deletes", vec![Delete(2), Count(Query::new(..))], vec![Delete(4)], 2),
        ("adjacent rows", vec![Count(Query::new(3..6))], vec![Put(2, 1), Put(6, 1)], 1),
        ("blind writes", vec![Get(2), Add(4, 1), Put(6, 1)], vec![Add(4, 1), Put(6, 2)], 1),
        ("a sum that is read", vec![Add(4, 1), Get(4)], vec![Add(4, 1)], 2),
    ];
    for (group, (name, before, other, attempts)) in (0_u64..).zip(cases) {
        let mut table = CheckedTable::new(&store, GROUPS.within(group), [2, 4, 6]).await?;
        let schedule = Schedule { before, others: vec![other], after: vec![Put(9, 1)] };
        assert_eq!(table.check(name, schedule).await?, attempts, "{name}");
    }
    Ok(())
}

fn random_step(rng: &mut StdRng, rows: u16) -> Step {
    let mut sample = |chance| rng.random_bool(chance).then(|| rng.random_range(0..rows));
    let mut bound = || match (sample(0.2), sample(0.2)) {
        (Some(row), _) => Bound::Included(row.into()),
        (_, Some(row)) => Bound::Excluded(row.into()),
        _ => Bound::Unbounded,
    };
    let query = Query {
        range: (bound(), bound()),
        after: sample(0.2).map(u64::from),
        offset: sample(0.4).map_or(0, usize::from) / 2,
        limit: sample(0.6).map(usize::from),
        is_reverse: rng.random(),
    };
    let (row, value) = (rng.random_range(0..rows).into(), rng.random_range(-99..99));
    match rng.random_range(0..12) {
        0 => Step::Get(row),
        1 | 2 => Step::List(query),
        3 => Step::Names(query),
        4 => Step::Count(query),
        5..8 => Step::Put(row, value),
        8 | 9 => Step::Add(row, value),
        10 => Step::Delete(row),
        _ => Step::DeleteRange(row..row + rng.random_range(0..6)),
    }
}

async fn random_schedules(store: Store) -> Result<()> {
    let store = &store;
    let tables = (0..8_u64).map(|group| async move {
        let mut table = CheckedTable::new(store, GROUPS.within(group), 1..10).await?;
        let mut rng = seed::rng(group);
        let mut steps = |count_max| {
            Vec::from_iter((0..rng.random_range(0..=count_max)).map(|_| random_step(&mut rng, 12)))
        };
        for round in 0..20 {
            // A random write is rarely the only one and beyond the last row.
            let other = if round % 2 == 0 { steps(3) } else { vec![Step::Put(12 + round, 0)] };
            let schedule = Schedule { before: steps(8), others: vec![other], after: steps(4) };
            table.check(&format!("table {group}, round {round}"), schedule).await?;
        }
        Ok(())
    });
    try_join_all(tables).await.map(drop)
}

async fn lists_of_two_pages(store: Store) -> Result<()> {
    let mut table = CheckedTable::new(&store, ROWS, 0..1100).await?;
    let mut rng = seed::rng(0);
    for (is_reverse, limit) in [(false, None), (true, Some(1020))] {
        for own_writes in [0, 20] {
            let steps = repeat_with(|| random_step(&mut rng, 1100));
            let before = steps.filter(Step::is_point_write).take(own_writes).collect();
            let list = Step::List(Query { is_reverse, limit, offset: 5, ..Query::new(..) });
            // This row is on the second page.
            let other = Step::Add(if is_reverse { 85 } else { 1090 }, 1);
            let before = [before, vec![list]].concat();
            let after = vec![Step::Add(0, 1)];
            table.check("two pages", Schedule { before, others: vec![vec![other]], after }).await?;
        }
    }
    Ok(())
}
