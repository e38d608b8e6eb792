//! Looks up a key, or the ages of a name, in a node's data directory. Uses only sled, bincode and
//! serde.
//!
//! ```text
//! cargo run -p hearthdb-storage --example lookup -- DATA_DIR key greeting
//! cargo run -p hearthdb-storage --example lookup -- DATA_DIR ages Lukas
//! ```
//!
//! Each `state/base-*` is a sled database with one range of keys as of some checkpoint. Later
//! changes are in the journals next to it and in the Raft log. A small node that has stopped
//! cleanly has no such changes.
//!
//! sled writes to every directory that it opens, and a node refuses to start if a base has changed.
//! This program therefore opens temporary copies.

#![allow(clippy::disallowed_methods, reason = "the example does not use the store")]

use std::error::Error;
use std::ffi::OsString;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::{env, fs, process};

use bincode::Options;
use serde::Deserialize;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// A value in the tree `keys` or `ages`. It is stored under the first 256 bytes of its first name.
#[derive(Deserialize)]
enum Row<'a> {
    /// Neighbouring items, in ascending order.
    Items(#[serde(borrow)] Vec<Item<'a>>),
    /// A large row, split across these entries of the tree `overflow`.
    Overflow(Range<u64>),
}

#[derive(Deserialize)]
enum Item<'a> {
    Key {
        key: &'a [u8],
        record: Record<'a>,
    },
    /// Occurs only in backups.
    KeyWithValue,
    /// A long list has several of these in one row.
    Ages {
        name: &'a [u8],
        _revisions: [u64; 2],
        ages: &'a [u8],
    },
    // These do not occur in the two trees, but bincode identifies a variant by its number.
    CachedResponse,
    KeyRemoved,
    AgesRemoved,
    CachedResponseRemoved,
    Meta,
    End,
    StoredValue,
    /// A key with its sort keys in secondary indexes.
    IndexedKey {
        key: &'a [u8],
        record: Record<'a>,
        _terms: &'a [u8],
    },
}

#[derive(Deserialize)]
struct Record<'a> {
    revision: u64,
    created_revision: u64,
    version: u64,
    /// Milliseconds since the Unix epoch, or a session ID if the highest bit is set.
    expiry: Option<u64>,
    /// The addresses of this change and of an earlier one in the value log.
    _history: [u64; 2],
    content_type: &'a str,
    value: Value<'a>,
}

#[derive(Deserialize)]
enum Value<'a> {
    Inline(&'a [u8]),
    /// A reference into the value log, whose files are named `values-*`.
    Stored {
        address: u64,
        bytes: u32,
        digest: u64,
    },
}

fn main() -> Result<ExitCode> {
    let arguments: Vec<OsString> = env::args_os().skip(1).collect();
    let (data_dir, tree, name) = match &arguments[..] {
        [data_dir, kind, name] if kind == "key" => (Path::new(data_dir), "keys", name),
        [data_dir, kind, name] if kind == "ages" => (Path::new(data_dir), "ages", name),
        _ => {
            eprintln!("usage: lookup DATA_DIR key KEY\n       lookup DATA_DIR ages NAME");
            return Ok(ExitCode::from(2));
        }
    };
    if !list(data_dir, "journal-")?.is_empty() {
        eprintln!(
            "warning: there are journals newer than the bases; the result may be out of date"
        );
    }
    let copies = env::temp_dir().join(format!("hearth-lookup-{}", process::id()));
    fs::DirBuilder::new().mode(0o700).create(&copies)?;
    let found = lookup(data_dir, &copies, tree, name.as_bytes());
    fs::remove_dir_all(&copies)?;
    let Some(description) = found? else {
        eprintln!("no base has {}", name.display());
        return Ok(ExitCode::FAILURE);
    };
    println!("{description}");
    Ok(ExitCode::SUCCESS)
}

/// Lists the entries of `state/` whose names start with `prefix`, oldest first.
pub fn list(data_dir: &Path, prefix: &str) -> Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(data_dir.join("state"))? {
        let entry = entry?;
        // An extension marks a temporary file.
        if entry.file_name().as_bytes().starts_with(prefix.as_bytes())
            && entry.path().extension().is_none()
        {
            paths.push(entry.path());
        }
    }
    paths.sort();
    Ok(paths)
}

/// Describes `name` in `tree` of the newest base that has it. `copies` must be an empty directory.
pub fn lookup(data_dir: &Path, copies: &Path, tree: &str, name: &[u8]) -> Result<Option<String>> {
    for (number, base) in list(data_dir, "base-")?.iter().enumerate().rev() {
        let db = open_copy(base, &copies.join(number.to_string()))?;
        if let Some(description) = find(&db, tree, name)? {
            return Ok(Some(description));
        }
    }
    Ok(None)
}

/// Copies the files of `base` into the directory `copy`, and opens that.
pub fn open_copy(base: &Path, copy: &Path) -> Result<sled::Db> {
    fs::create_dir_all(copy)?;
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

/// Describes `name` in `tree`, or returns `None` if the base does not have it.
pub fn find(db: &sled::Db, tree: &str, name: &[u8]) -> Result<Option<String>> {
    let Some((_, row)) = db.open_tree(tree)?.range(..=name).next_back().transpose()? else {
        return Ok(None);
    };
    let (mut row, mut joined) = (decode(&row)?, Vec::new());
    if let Row::Overflow(numbers) = row {
        let overflow = db.open_tree("overflow")?;
        for number in numbers {
            let part = overflow.get(number.to_be_bytes())?;
            joined.extend_from_slice(&part.ok_or("a part of the row is missing")?);
        }
        row = decode(&joined)?;
    }
    let Row::Items(items) = row else {
        return Err("the row holds no items".into());
    };
    let mut all_ages = Vec::new();
    for item in items {
        match item {
            Item::Key { key, record } | Item::IndexedKey { key, record, .. } if key == name => {
                return Ok(Some(describe(&record)));
            }
            Item::Ages { name: found, ages, .. } if found == name => {
                all_ages.extend_from_slice(ages);
            }
            _ => {}
        }
    }
    Ok((!all_ages.is_empty()).then(|| format!("{all_ages:?}")))
}

/// Decodes a row: the format byte 2, followed by bincode with variable-length integers.
fn decode(row: &[u8]) -> Result<Row<'_>> {
    let body = row.strip_prefix(&[2]).ok_or("unknown row format")?;
    Ok(bincode::DefaultOptions::new().deserialize(body)?)
}

fn describe(record: &Record<'_>) -> String {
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
