//! Looks up a key in a base, using only sled, bincode and serde.
//!
//! ```text
//! cargo run -p hearth-storage --example lookup -- DATA_DIR/state/base-00000001 KEY
//! ```
//!
//! A base holds one range of keys as of some checkpoint. Later changes are in the journals next to
//! it, so the result may be out of date.
//!
//! sled writes to every directory that it opens, and a node refuses to start if a base has changed.
//! This program therefore opens a temporary copy.

use std::error::Error;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::process::ExitCode;
use std::{env, fs, process};

use bincode::Options;
use serde::Deserialize;

/// A value in the tree `keys`. It is stored under the first 256 bytes of its first key.
#[derive(Deserialize)]
enum Row {
    /// Neighbouring keys, in ascending order.
    Items(Vec<Item>),
    /// A large row, split across these entries of the tree `overflow`.
    Overflow(Range<u64>),
}

/// The other trees hold other variants.
#[derive(Deserialize)]
enum Item {
    Key { key: Vec<u8>, record: Record },
}

#[derive(Deserialize)]
struct Record {
    revision: u64,
    created_revision: u64,
    version: u64,
    /// Milliseconds since the Unix epoch, or a session ID if the highest bit is set.
    expiry: Option<u64>,
    /// The addresses of this change and of an earlier one in the value log.
    _history: [u64; 2],
    content_type: String,
    value: Value,
}

#[derive(Deserialize)]
enum Value {
    Inline(Vec<u8>),
    /// A reference into the value log, whose files are named `values-*`.
    Stored {
        address: u64,
        bytes: u32,
        digest: u64,
    },
}

fn main() -> Result<ExitCode, Box<dyn Error>> {
    let arguments: Vec<_> = env::args_os().skip(1).collect();
    let [base, key] = &arguments[..] else {
        eprintln!("usage: lookup BASE_DIRECTORY KEY");
        return Ok(ExitCode::from(2));
    };
    let copy = env::temp_dir().join(format!("hearth-lookup-{}", process::id()));
    fs::DirBuilder::new().mode(0o700).create(&copy)?;
    let found = open_copy(Path::new(base), &copy).and_then(|db| lookup(&db, key.as_bytes()));
    fs::remove_dir_all(&copy)?;
    let Some(description) = found? else {
        eprintln!("the key is not in this base");
        return Ok(ExitCode::FAILURE);
    };
    println!("{description}");
    Ok(ExitCode::SUCCESS)
}

/// Copies the files of `base` into the empty directory `copy`, and opens that.
pub fn open_copy(base: &Path, copy: &Path) -> Result<sled::Db, Box<dyn Error>> {
    for entry in fs::read_dir(base)? {
        let entry = entry?;
        if entry.file_type()?.is_file() {
            fs::copy(entry.path(), copy.join(entry.file_name()))?;
        }
    }
    let db = sled::open(copy)?;
    match db.get("format")? {
        Some(format) if format == b"HEARTHB\x02" => Ok(db),
        _ => Err(format!("{} is not a base in format 2", base.display()).into()),
    }
}

/// Returns a description of the record of `key`, or `None` if the base does not hold the key.
pub fn lookup(db: &sled::Db, key: &[u8]) -> Result<Option<String>, Box<dyn Error>> {
    let Some(entry) = db.open_tree("keys")?.range(..=key).next_back() else {
        return Ok(None);
    };
    let mut row = decode(&entry?.1)?;
    if let Row::Overflow(numbers) = row {
        let (overflow, mut joined) = (db.open_tree("overflow")?, Vec::new());
        for number in numbers {
            let part = overflow.get(number.to_be_bytes())?;
            joined.extend_from_slice(&part.ok_or("a part of the row is missing")?);
        }
        row = decode(&joined)?;
    }
    let Row::Items(items) = row else {
        return Err("the row holds no items".into());
    };
    let mut items = items.iter();
    Ok(items.find_map(|Item::Key { key: found, record }| (found == key).then(|| describe(record))))
}

/// Decodes a row: the format byte 2, followed by bincode with variable-length integers.
fn decode(row: &[u8]) -> Result<Row, Box<dyn Error>> {
    let body = row.strip_prefix(&[2]).ok_or("unknown row format")?;
    Ok(bincode::DefaultOptions::new().deserialize(body)?)
}

fn describe(record: &Record) -> String {
    const SESSION_FLAG: u64 = 1 << 63;
    const TIMES_END: u64 = 1 << 46;
    let expiry = match record.expiry {
        None => "never".to_owned(),
        Some(at_ms @ ..TIMES_END) => format!("at {at_ms} ms since the Unix epoch"),
        Some(session) => format!("with session {}", session ^ SESSION_FLAG),
    };
    let value = match &record.value {
        Value::Inline(value) => format!("\"{}\"", value.escape_ascii()),
        Value::Stored { address, bytes, digest } => {
            format!("{bytes} bytes at address {address} of the value log, XXH3 {digest:016x}")
        }
    };
    format!(
        "revision: {}\ncreated revision: {}\nversion: {}\nexpires: {expiry}\ncontent type: {}\n\
         value: {value}",
        record.revision, record.created_revision, record.version, record.content_type
    )
}
