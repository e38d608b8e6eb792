//! Fills a state with rows of 300 bytes, and prints its memory per row and the times of its operations.
//! It uses only what Hearth 0.6.0 has too. See `run`.

use std::collections::BTreeMap;
use std::hint::black_box;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use hearthdb_state::command::key::KeyRange;
use hearthdb_state::command::level::LEVEL_LATEST;
use hearthdb_state::command::op::{Expiry, Op};
use hearthdb_state::command::{Command, DecodedCommand};
use hearthdb_state::mvcc::range::{RangeRequest, read_page};
use hearthdb_state::state::contents::State;
use hearthdb_state::state::history::Changes;
use hearthdb_state::types::member::Member;
use hearthdb_state::types::raft::{LogId, Membership};
use hearthdb_state::value_log::ValueDirectory;

#[cfg(feature = "mimalloc")]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
#[cfg(not(feature = "mimalloc"))]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

const ROWS_PER_CHECKPOINT: u64 = 10_000;
/// The rows that the store has before the measurement. Their values are in memory.
const FIRST_ROWS: u64 = 40_000;
const OPERATIONS: u64 = 20_000;
const ROUNDS: u64 = 5;

/// SplitMix64.
fn mix(number: u64) -> u64 {
    let number = number.wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let number = (number ^ number >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let number = (number ^ number >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ number >> 31
}

/// Returns a version 7 UUID.
fn uuid(time_ms: u64) -> String {
    let hex = format!("{time_ms:012x}7{:03x}{:016x}", mix(time_ms) >> 52, mix(!time_ms));
    [&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-")
}

struct Bench {
    schema: String,
    state: State,
    changes: Changes,
    values: Arc<ValueDirectory>,
}

impl Bench {
    fn indexes(&self) -> &'static [&'static str] {
        match &*self.schema {
            "integer" => &["posts/:unique:email", "posts/:by:author"],
            "uuid" => &["posts/:unique:email", "posts/:by:author,time"],
            _ => &[],
        }
    }

    fn key(&self, row: u64) -> String {
        match &*self.schema {
            "integer" => format!("posts/{row:020}"),
            "uuid" => format!("posts/{}", uuid(1_800_000_000_000 + 500 * row)),
            _ => format!("{:016x}", mix(row)),
        }
    }

    fn put(&self, row: u64) -> DecodedCommand {
        let letter = |at| char::from(b'a' + (mix(mix(row) ^ at) % 26) as u8);
        let name: String = (0..4 + mix(row) % 14).map(letter).collect();
        let author = match (&*self.schema, mix(!row) % 10_000) {
            ("uuid", author) => format!("{:?}", uuid(1_700_000_000_000 + author)),
            (_, author) => author.to_string(),
        };
        let time = 1_800_000_000_000 + 500 * row;
        let fields =
            format!(r#""email":"{name}{row}@example.com","author":{author},"time":{time}"#);
        decoded(&Op::Put {
            key: self.key(row).into(),
            value: format!("{{{fields:298}}}").into(),
            content_type: "application/json".into(),
            expiry: Expiry::Never,
            only_if: Vec::new(),
        })
    }

    fn apply(&mut self, command: DecodedCommand) {
        let log_id = LogId::new_term_index(1, self.state.applied_index() + 1);
        self.state.apply_command(log_id, command, &mut self.changes).unwrap();
        self.changes.events.clear();
    }

    fn checkpoint(&mut self) {
        drop(self.state.freeze());
        self.state.history.log.persist(&self.values, 0).unwrap();
    }

    fn fill(&mut self, rows: std::ops::Range<u64>) {
        for row in rows {
            self.apply(self.put(row));
            if (row + 1) % ROWS_PER_CHECKPOINT == 0 {
                self.checkpoint();
            }
        }
    }

    /// Returns the median time of `operation` in nanoseconds. `prepare` makes its input.
    fn time<T>(
        &mut self,
        prepare: impl Fn(&Self, u64) -> T,
        operation: impl Fn(&mut Self, T),
    ) -> u128 {
        let mut times = Vec::from_iter((0..ROUNDS).map(|round| {
            let numbers = round * OPERATIONS..(round + 1) * OPERATIONS;
            let inputs = Vec::from_iter(numbers.map(|number| prepare(self, number)));
            let started = Instant::now();
            inputs.into_iter().for_each(|input| operation(self, input));
            let elapsed = started.elapsed();
            self.checkpoint();
            elapsed.as_nanos() / u128::from(OPERATIONS)
        }));
        times.sort_unstable();
        times[times.len() / 2]
    }

    /// Applies `command` while a reader has a view, so that the trees copy their paths.
    fn apply_beside_view(&mut self, command: DecodedCommand) {
        let _view = black_box(self.state.clone());
        self.apply(command);
    }
}

fn decoded(op: &Op) -> DecodedCommand {
    Command::encode(op).unwrap().with_clock(1_800_000_000_000).decode().unwrap()
}

fn resident_bytes() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let kib = status.split("RssAnon:").nth(1).unwrap().split_whitespace().next().unwrap();
    kib.parse::<u64>().unwrap() << 10
}

fn main() {
    let [_, schema, rows, directory] = Vec::from_iter(std::env::args()).try_into().unwrap();
    let rows: u64 = rows.parse().unwrap();
    let values = ValueDirectory::new(Path::new(&directory), 0).unwrap();
    let mut bench = Bench { schema, state: State::default(), changes: Changes::default(), values };
    let member = Member { level: LEVEL_LATEST, ..Member::new("n1", "localhost:1") };
    let membership = Membership::new(vec![[1].into()], BTreeMap::from([(1, member)])).unwrap();
    bench.state.apply_membership(LogId::new_term_index(1, 1), membership);
    for name in bench.indexes() {
        bench.apply(decoded(&Op::CreateIndex { name: (*name).into() }));
    }

    bench.fill(0..FIRST_ROWS);
    let (resident_before, counted_before) = (resident_bytes(), bench.state.memory_bytes);
    bench.fill(FIRST_ROWS..rows);
    let resident = (resident_bytes() - resident_before) / (rows - FIRST_ROWS);
    let counted = (bench.state.memory_bytes - counted_before) / (rows - FIRST_ROWS);

    let random_key = |bench: &Bench, number| bench.key(mix(number) % rows);
    let get = bench.time(random_key, |bench, key| {
        black_box(bench.state.pin(key).unwrap());
    });
    let index = bench.indexes().last();
    let page_request = |bench: &Bench, number| {
        let key = random_key(bench, number);
        let position = index.map(|name| bench.state.index_position(name, &key).unwrap());
        let start = position.unwrap_or(key.into());
        RangeRequest { limit: 20, ..RangeRequest::new(KeyRange { start, end: None }) }
    };
    let page = bench.time(page_request, |bench, request| {
        black_box(match index {
            Some(name) => bench.state.index_range(name, &request).unwrap(),
            None => read_page(&bench.state, &request).unwrap(),
        });
    });
    let insert = bench.time(|bench, number| bench.put(rows + number), Bench::apply_beside_view);
    let overwrite =
        bench.time(|bench, number| bench.put(mix(number) % rows), Bench::apply_beside_view);
    assert_eq!(bench.state.count_client_keys(&KeyRange::all()), rows + ROUNDS * OPERATIONS);
    print!("{resident} | {counted} | {get} | {page} | {insert} | {overwrite}");
}
