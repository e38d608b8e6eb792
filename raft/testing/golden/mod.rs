//! Golden bytes. This build must write, send and read exactly what earlier builds wrote to disk or
//! sent to peers. Each line of the golden files in this directory has a name and bytes in
//! hexadecimal. Add lines, but never edit the bytes that a release wrote.

use std::collections::BTreeMap;

use serde::de::{self, Deserialize, Deserializer, Visitor};

pub(crate) const PEER: &str = include_str!("peer.txt");
pub(crate) const REPLICA: &str = include_str!("replica.txt");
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
            (name.as_str(), bytes.iter().map(|byte| format!("{byte:02x}")).collect())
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

/// Asserts that every variant of the enum `T` is named in `samples`, the golden values as text.
/// A new variant therefore fails until it has golden bytes, unless another enum has its name.
#[track_caller]
pub(crate) fn assert_all_variants<'de, T: Deserialize<'de>>(samples: &str) {
    let mut variants = VariantNames(&[]);
    assert!(T::deserialize(&mut variants).is_err() && !variants.0.is_empty());
    for variant in variants.0 {
        let mut words = samples.split(|c: char| !c.is_alphanumeric());
        assert!(
            words.any(|word| word == *variant),
            "{}::{variant} has no golden bytes; add a sample",
            std::any::type_name::<T>()
        );
    }
}

/// A deserializer that only records the variants of the requested enum.
struct VariantNames(&'static [&'static str]);

impl<'de> Deserializer<'de> for &mut VariantNames {
    type Error = de::value::Error;

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Self::Error> {
        Err(de::Error::custom("there is no input"))
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Self::Error> {
        self.0 = variants;
        self.deserialize_any(visitor)
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit
        unit_struct newtype_struct seq tuple tuple_struct map struct identifier ignored_any
    }
}
