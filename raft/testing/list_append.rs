//! Checks a history of transactions for strict serializability, in the manner of Kingsbury and
//! Alvaro, *Elle: Inferring Isolation Anomalies from Experimental Observations* (2020).
//!
//! Each key holds a list to which transactions append unique elements, so a read reveals the order
//! of all earlier writes. The dependencies that follow from it, together with the order in real
//! time, must have no cycle. The check uses no revisions, and only the standard library.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::time::Duration;

/// An operation of a transaction. A read includes the transaction's own earlier appends.
#[derive(Debug, Clone)]
pub(crate) enum Operation {
    /// Appends an element that no other operation appends to this key.
    Append { key: String, element: u64 },
    /// Reads a key. A missing key is an empty list.
    Read { key: String, list: Vec<u64> },
    /// Reads all keys in a range. Those that are not in `lists` were missing.
    ReadRange { range: Range<String>, lists: BTreeMap<String, Vec<u64>> },
}

/// The result of a transaction, as far as its client knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    Committed,
    /// It has no effect. Its reads are ignored.
    Aborted,
    /// It may commit at any time after its start. It counts only if one of its appends is read.
    Unknown,
}

/// One attempt of a transaction. All times are measured by the same clock.
#[derive(Debug, Clone)]
pub(crate) struct Transaction {
    pub(crate) started: Duration,
    pub(crate) ended: Duration,
    pub(crate) outcome: Outcome,
    pub(crate) operations: Vec<Operation>,
}

/// The index of the transaction and of the operation that appended each element, by key.
type Appends<'a> = BTreeMap<&'a str, BTreeMap<u64, (usize, usize)>>;
/// Keys and the lists that a transaction found there, without its own appends.
type Reads<'a> = Vec<(&'a str, &'a [u64])>;
/// The nodes that must precede each node, with the reasons. Transactions come first.
type Graph = Vec<Vec<(usize, &'static str)>>;

/// Describes the first anomaly in `history`, which may be in any order. It must contain every
/// transaction that may have committed, and all keys must have been missing before it.
pub(crate) fn check(history: &[Transaction]) -> Result<(), String> {
    let mut appends = Appends::new();
    for (id, transaction) in history.iter().enumerate() {
        for (step, operation) in transaction.operations.iter().enumerate() {
            if let Operation::Append { key, element } = operation
                && appends.entry(key).or_default().insert(*element, (id, step)).is_some()
            {
                return Err(format!("invalid history: {element} is appended to {key} twice"));
            }
        }
    }
    let committed = committed_reads(history, &appends)?;
    let mut graph = real_time_order(history);
    for (key, reads) in by_key(&committed) {
        let Some(mut unread) = appends.remove(key) else { continue };
        let order = reads.iter().map(|it| it.1).max_by_key(|it| it.len()).unwrap_or_default();
        let writers: Option<Vec<_>> = order.iter().map(|element| unread.remove(element)).collect();
        let writers = writers.ok_or_else(|| format!("duplicate append: {key} is {order:?}"))?;
        unread.retain(|_, (id, _)| committed.contains_key(id));
        // An element that nobody has read follows all others.
        let writers_at = |position: usize| match writers.get(position) {
            Some(writer) => vec![*writer],
            None => unread.values().copied().collect(),
        };
        for (position, &(id, step)) in writers.iter().enumerate() {
            for (next, next_step) in writers_at(position + 1) {
                if next != id || next_step < step {
                    graph[next].push((id, "write-write"));
                }
            }
        }
        for (id, list) in reads {
            if !order.starts_with(list) {
                return Err(format!("incompatible orders: {key} is {list:?} and {order:?}"));
            }
            graph[id].extend(writers[..list.len()].last().map(|it| (it.0, "write-read")));
            for (next, _) in writers_at(list.len()).into_iter().filter(|it| it.0 != id) {
                graph[next].push((id, "read-write"));
            }
        }
    }
    let Some(cycle) = find_cycle(&graph) else { return Ok(()) };
    let describe = |(id, reason): (usize, _)| Some(format!("\n{:?}\n  {reason}", history.get(id)?));
    Err(format!("dependency cycle:{}", cycle.into_iter().filter_map(describe).collect::<String>()))
}

/// Returns the reads of each transaction that is known to have committed.
fn committed_reads<'a>(
    history: &'a [Transaction],
    appends: &Appends<'a>,
) -> Result<BTreeMap<usize, Reads<'a>>, String> {
    let mut committed = BTreeMap::new();
    let mut pending: BTreeSet<_> =
        (0..history.len()).filter(|id| history[*id].outcome == Outcome::Committed).collect();
    while let Some(id) = pending.pop_first() {
        committed.insert(id, external_reads(&history[id], appends)?);
        for (key, list) in &committed[&id] {
            let writers = appends.get(key);
            for element in *list {
                let Some((writer, _)) = writers.and_then(|it| it.get(element)) else {
                    return Err(format!("garbage read: nobody appended {element} to {key}"));
                };
                match history[*writer].outcome {
                    Outcome::Aborted => return Err(format!("aborted read: {element} in {key}")),
                    Outcome::Unknown if !committed.contains_key(writer) => {
                        pending.insert(*writer);
                    }
                    Outcome::Unknown | Outcome::Committed => {}
                }
            }
        }
    }
    Ok(committed)
}

fn external_reads<'a>(reader: &'a Transaction, appends: &Appends<'a>) -> Result<Reads<'a>, String> {
    let (mut reads, mut own) = (Reads::new(), BTreeMap::<&str, Vec<u64>>::new());
    for operation in &reader.operations {
        let first = reads.len();
        match operation {
            Operation::Append { key, element } => own.entry(key).or_default().push(*element),
            Operation::Read { key, list } => reads.push((key, list)),
            Operation::ReadRange { range, lists } => {
                let keys = appends.range(&*range.start..&*range.end).map(|(key, _)| *key);
                reads.extend(keys.filter(|key| !lists.contains_key(*key)).map(|it| (it, &[][..])));
                reads.extend(lists.iter().map(|(key, list)| (&key[..], &list[..])));
            }
        }
        for (key, list) in &mut reads[first..] {
            let external = list.strip_suffix(own.get(key).map_or(&[][..], Vec::as_slice));
            *list = external.ok_or_else(|| format!("missed own append: {key} in {reader:?}"))?;
        }
    }
    Ok(reads)
}

fn by_key<'a>(all: &BTreeMap<usize, Reads<'a>>) -> BTreeMap<&'a str, Vec<(usize, &'a [u64])>> {
    let mut grouped = BTreeMap::<_, Vec<_>>::new();
    for (id, reads) in all {
        reads.iter().for_each(|&(key, list)| grouped.entry(key).or_default().push((*id, list)));
    }
    grouped
}

/// Orders each transaction after those that were acknowledged before its start. A chain with one
/// node for each acknowledgement keeps the number of edges linear.
fn real_time_order(history: &[Transaction]) -> Graph {
    let committed = history.iter().enumerate().filter(|(_, it)| it.outcome == Outcome::Committed);
    let mut ends: Vec<_> = committed.map(|(id, it)| (it.ended, id)).collect();
    ends.sort_unstable();
    let last_of = |ends: usize| ends.checked_sub(1).map(|last| (history.len() + last, "real time"));
    let starts = history.iter().map(|it| last_of(ends.partition_point(|end| end.0 < it.started)));
    let chain = ends.iter().enumerate().map(|(at, end)| [Some((end.1, "real time")), last_of(at)]);
    starts.map(Vec::from_iter).chain(chain.map(|it| it.into_iter().flatten().collect())).collect()
}

/// Returns the nodes of a short cycle, each with the reason why it precedes the next.
fn find_cycle(graph: &Graph) -> Option<Vec<(usize, &'static str)>> {
    let start = node_in_cycle(graph)?;
    let (mut queue, mut next) = (VecDeque::from([start]), BTreeMap::new());
    while let Some(node) = queue.pop_front() {
        for &(earlier, reason) in &graph[node] {
            next.entry(earlier).or_insert_with(|| {
                queue.push_back(earlier);
                (node, reason)
            });
        }
    }
    let nodes = std::iter::successors(Some(start), |it| Some(next[it].0).filter(|it| *it != start));
    Some(nodes.map(|node| (node, next[&node].1)).collect())
}

/// Searches depth first, without recursion, because a path can be as long as the history.
fn node_in_cycle(graph: &Graph) -> Option<usize> {
    let mut edges: Vec<_> = graph.iter().map(|edges| edges.iter()).collect();
    let mut is_on_path = vec![false; graph.len()];
    for root in 0..graph.len() {
        let mut path = vec![root];
        while let Some(&node) = path.last() {
            is_on_path[node] = true;
            match edges[node].next() {
                Some(&(earlier, _)) if is_on_path[earlier] => return Some(earlier),
                Some(&(earlier, _)) => path.push(earlier),
                None => is_on_path[path.pop()?] = false,
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `x+1` appends, `x=12` reads two elements, and `x*12` finds only them in a scan of all keys.
    /// `!` marks an abort and `?` an unknown outcome.
    fn parse(second: u64, text: &str) -> Transaction {
        let operations = text.split(' ').filter(|word| word.len() > 1).map(|word| {
            let key = word[..1].to_owned();
            let list: Vec<_> = word[2..].bytes().map(|digit| u64::from(digit - b'0')).collect();
            match &word[1..2] {
                "+" => Operation::Append { key, element: list[0] },
                "=" => Operation::Read { key, list },
                _ => Operation::ReadRange {
                    range: "a".into().."z".into(),
                    lists: [(key, list)].into(),
                },
            }
        });
        let outcome = match text.chars().last() {
            Some('!') => Outcome::Aborted,
            Some('?') => Outcome::Unknown,
            _ => Outcome::Committed,
        };
        let time = Duration::from_secs(second);
        Transaction { started: time, ended: time, outcome, operations: operations.collect() }
    }

    /// A comma separates concurrent transactions, and a semicolon consecutive ones.
    #[test]
    fn finds_each_anomaly() {
        const CYCLE: &str = "dependency cycle";
        for (name, text, expected) in [
            ("serial", "x= x+1 x=1; x*1 x+2 x+3; x=123", ""),
            ("concurrent", "x=21, x+1, x=, x+2", ""),
            ("late commit", "x+1 ?; x=; x=1", ""),
            ("no commit", "x=9 x+1 ?, x=8 x+2 !; x=", ""),
            ("G0", "x+1 y+1, x+2 y+2; x=12 y=21", CYCLE),
            ("G1a", "x+1 !, x=1", "aborted read"),
            ("G1a of an unknown reader", "x+1 !, x=1 y+2 ?, y=2", "aborted read"),
            ("G1b", "x+1 x+2, x=1", CYCLE),
            ("G1c", "x+1 y=2, y+2 x=1", CYCLE),
            ("lost update", "x= x+1, x= x+2", CYCLE),
            ("read skew", "x+1 y+1 ?, x=1 y=", CYCLE),
            ("write skew", "x= y+1, y= x+2", CYCLE),
            ("phantom", "a+1; a*1 x+2, a*1 y+3", CYCLE),
            ("stale read", "x+1; y+1; x=", CYCLE),
            ("future read", "x=1; x+1", CYCLE),
            ("lost write", "x+1; x+2; x=2", CYCLE),
            ("swapped appends", "x+1 x+2; x=21", CYCLE),
            ("fork", "x+1, x+2, x=1, x=2", "incompatible orders"),
            ("duplicate", "x+1; x=11", "duplicate append"),
            ("garbage", "x=1", "garbage read"),
            ("own write", "x+1 x=", "missed own append"),
        ] {
            let steps = (0..).zip(text.split(';'));
            let history = steps.flat_map(|(at, all)| all.split(',').map(move |it| parse(at, it)));
            let anomaly = check(&history.collect::<Vec<_>>()).err().unwrap_or_default();
            assert_eq!(anomaly.split(':').next(), Some(expected), "{name}: {anomaly}");
        }
    }
}
