//! Runs interleaved transactions, and compares them with serial runs on a `BTreeMap`.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::{Bound, Range, RangeBounds};

use futures_util::FutureExt;
use hearth::{Code, Error, Result, Store, Transaction};
use tokio::sync::Barrier;

use super::{Rows, fill};

type Model = BTreeMap<u64, i64>;

/// The options of a list.
#[derive(Debug, Clone, Copy)]
pub struct Query {
    pub range: (Bound<u64>, Bound<u64>),
    pub after: Option<u64>,
    pub is_reverse: bool,
    pub offset: usize,
    pub limit: Option<usize>,
}

impl Query {
    pub fn new(range: impl RangeBounds<u64>) -> Self {
        let range = (range.start_bound().cloned(), range.end_bound().cloned());
        Self { range, after: None, is_reverse: false, offset: 0, limit: None }
    }

    fn select(self, model: &Model) -> impl Iterator<Item = (u64, i64)> {
        let mut rows = Vec::from_iter(model.clone());
        if self.is_reverse {
            rows.reverse();
        }
        let follows = |name, after| if self.is_reverse { name < after } else { name > after };
        rows.retain(|(name, _)| self.range.contains(name));
        rows.retain(|(name, _)| self.after.is_none_or(|after| follows(*name, after)));
        rows.into_iter().skip(self.offset).take(self.limit.unwrap_or(usize::MAX))
    }
}

#[derive(Debug, Clone)]
pub enum Step {
    Get(u64),
    List(Query),
    Names(Query),
    Count(Query),
    Put(u64, i64),
    Add(u64, i64),
    Delete(u64),
    DeleteRange(Range<u64>),
    /// Returns an error. It must be the last step.
    Abort,
}

impl Step {
    pub fn is_point_write(&self) -> bool {
        matches!(self, Self::Put(..) | Self::Add(..) | Self::Delete(_))
    }
}

/// The result of a step.
#[derive(Debug, PartialEq)]
enum Output {
    Value(Option<i64>),
    Rows(Vec<(u64, i64)>),
    Names(Vec<u64>),
    Count(u64),
}

/// Runs `steps` in a transaction, and appends their results to `outputs`.
async fn run(
    tx: &Transaction,
    table: &Rows,
    steps: &[Step],
    outputs: &mut Vec<Output>,
) -> Result<()> {
    let list = |query: Query| {
        let mut list = tx.list(table).range(query.range).offset(query.offset);
        if let Some(name) = query.after {
            list = list.after(name);
        }
        if let Some(limit) = query.limit {
            list = list.limit(limit);
        }
        if query.is_reverse { list.reverse() } else { list }
    };
    for step in steps.iter().cloned() {
        match step {
            Step::Get(name) => outputs.push(Output::Value(tx.get(table.key(name)).await?)),
            Step::List(query) => {
                let entries = list(query).await?;
                outputs.push(Output::Rows(entries.iter().map(|it| (it.name, it.value)).collect()));
            }
            Step::Names(query) => outputs.push(Output::Names(list(query).names().await?)),
            Step::Count(query) => outputs.push(Output::Count(list(query).count().await?)),
            Step::Put(name, value) => _ = tx.put(table.key(name), &value),
            Step::Add(name, by) => tx.add(table.key(name), by),
            Step::Delete(name) => tx.delete(table.key(name)),
            Step::DeleteRange(it) => outputs.push(Output::Count(tx.delete_range(table, it).await?)),
            Step::Abort => return Err(Error::not_found()),
        }
    }
    Ok(())
}

fn simulate(model: &mut Model, steps: &[Step]) -> Vec<Output> {
    let (initial, mut outputs) = (model.clone(), Vec::new());
    for step in steps.iter().cloned() {
        match step {
            Step::Get(name) => outputs.push(Output::Value(model.get(&name).copied())),
            Step::List(query) => outputs.push(Output::Rows(query.select(model).collect())),
            Step::Names(query) => {
                outputs.push(Output::Names(query.select(model).map(|(name, _)| name).collect()));
            }
            Step::Count(query) => outputs.push(Output::Count(query.select(model).count() as u64)),
            Step::Put(name, value) => _ = model.insert(name, value),
            Step::Add(name, by) => *model.entry(name).or_default() += by,
            Step::Delete(name) => _ = model.remove(&name),
            Step::DeleteRange(range) => {
                outputs
                    .push(Output::Count(range.filter_map(|it| model.remove(&it)).count() as u64));
            }
            Step::Abort => model.clone_from(&initial),
        }
    }
    outputs
}

/// A transaction whose first attempt lets `others` commit between its two parts.
#[derive(Debug)]
pub struct Schedule {
    pub before: Vec<Step>,
    pub others: Vec<Vec<Step>>,
    pub after: Vec<Step>,
}

/// A table and its expected contents.
pub struct CheckedTable {
    store: Store,
    table: Rows,
    model: Model,
}

impl CheckedTable {
    pub async fn new(
        store: &Store,
        table: Rows,
        names: impl IntoIterator<Item = u64>,
    ) -> Result<Self> {
        let model = Model::from_iter(names.into_iter().map(|name| (name, 0)));
        fill(store, &table, model.keys().copied()).await?;
        Ok(Self { store: store.clone(), table, model })
    }

    /// Runs a schedule, and returns the number of attempts. Asserts that each attempt sees one
    /// committed state, which is the latest one if the attempt commits a write.
    pub async fn check(&mut self, name: &str, schedule: Schedule) -> Result<usize> {
        let Self { ref store, ref table, ref mut model } = *self;
        let steps = [&schedule.before[..], &schedule.after].concat();
        let mut allowed = vec![simulate(&mut model.clone(), &steps)];
        let mut others = Vec::new();
        for other in &schedule.others {
            others.push((other, simulate(model, other)));
            allowed.push(simulate(&mut model.clone(), &steps));
        }
        let (barrier, attempts) = (Barrier::new(2), Cell::new(0));
        let others = async {
            barrier.wait().await;
            for (steps, expected) in others {
                let other = store.transact(async |tx| {
                    let mut outputs = Vec::new();
                    run(tx, table, steps, &mut outputs).await.map(|()| outputs)
                });
                assert_eq!(other.await.unwrap(), expected, "{name}: {schedule:?}");
            }
            barrier.wait().await;
        };
        let transaction = store.transact(async |tx| {
            attempts.set(attempts.get() + 1);
            let mut outputs = Vec::new();
            run(tx, table, &schedule.before, &mut outputs).await.unwrap();
            if attempts.get() == 1 {
                barrier.wait().await;
                barrier.wait().await;
            }
            let result = run(tx, table, &schedule.after, &mut outputs).await;
            let is_allowed = allowed.contains(&outputs);
            assert!(is_allowed, "{name}: {schedule:?}: {result:?}, {outputs:?} of {allowed:?}");
            result.map(|()| outputs)
        });
        let expected = simulate(model, &steps);
        let result = tokio::select! {
            result = transaction => result,
            never = others.then(|()| std::future::pending()) => never,
        };
        match result {
            Ok(outputs) if steps.iter().any(Step::is_point_write) => {
                assert_eq!(outputs, expected, "{name}: {schedule:?}");
            }
            Ok(_) => {}
            Err(error) => assert_eq!(error.code(), Code::NotFound, "{name}: {schedule:?}: {error}"),
        }
        let stored = store.list(table).await?.into_iter().map(|it| (it.name, it.value));
        assert_eq!(Model::from_iter(stored), *model, "{name}: {schedule:?}");
        Ok(attempts.get())
    }
}
