//! Golden bytes. This build must write, send and read exactly what earlier builds wrote to disk or
//! sent to peers. Each line of the golden files in this directory has a name and bytes in
//! hexadecimal.

use std::collections::BTreeMap;

pub(crate) const PEER: &str = include_str!("peer.txt");
pub(crate) const ON_DISK: &str = include_str!("disk.txt");
pub(crate) const CHECKPOINT: &str = include_str!("checkpoint.txt");
pub(crate) const LOG: &str = include_str!("log.txt");
pub(crate) const VALUES: &str = include_str!("values.txt");

/// Compares every entry of `list` whose name starts with `prefix` with the bytes that this build
/// writes.
pub(crate) fn check(list: &str, prefix: &str, written: &[(String, Vec<u8>)]) {
    let actual: BTreeMap<&str, String> = written
        .iter()
        .map(|(name, bytes)| {
            assert!(name.starts_with(prefix), "{name}");
            (
                name.as_str(),
                bytes.iter().map(|byte| format!("{byte:02x}")).collect(),
            )
        })
        .collect();
    let expected: BTreeMap<&str, String> = list
        .lines()
        .filter(|line| line.starts_with(prefix))
        .filter_map(|line| line.split_once(": "))
        .map(|(name, bytes)| (name, bytes.to_owned()))
        .collect();
    let mut mismatches = Vec::new();
    for (name, bytes) in &actual {
        match expected.get(name) {
            Some(expected) if expected == bytes => {}
            Some(expected) => {
                mismatches.push(format!("{name}\n  golden  {expected}\n  written {bytes}"))
            }
            None => mismatches.push(format!("{name} is new; add the line\n{name}: {bytes}")),
        }
    }
    mismatches.extend(
        expected
            .keys()
            .filter(|name| !actual.contains_key(*name))
            .map(|name| format!("{name} is no longer written")),
    );
    assert!(
        mismatches.is_empty(),
        "these bytes must not change, because other builds read and write them. A changed layout \
         needs a new format number or peer protocol version; see docs/internals/architecture.md\n\
         {}",
        mismatches.join("\n")
    );
}
