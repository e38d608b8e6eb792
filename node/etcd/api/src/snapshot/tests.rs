//! `.ci/checks/etcd switch` exchanges files with etcd itself.

use std::io::Cursor;

use proptest::prelude::*;

use super::*;
use crate::proto::User;

impl SnapshotKeys for Vec<KeyValue> {
    fn describe(&self, index: usize) -> Option<(KeyValue, usize)> {
        self.get(index).map(|it| (KeyValue { value: Bytes::new(), ..it.clone() }, it.value.len()))
    }

    fn append_value(&mut self, index: usize, out: &mut Vec<u8>) -> io::Result<()> {
        out.extend_from_slice(&self[index].value);
        Ok(())
    }
}

type Contents = (SnapshotState, Vec<KeyValue>);

/// Returns a file in which the first of `count` keys was deleted, and its contents.
fn sample(count: i64, value_bytes: usize) -> (Vec<u8>, Contents) {
    let pair = |key: i64, mod_revision, version| KeyValue {
        key: key.to_string().into(),
        value: vec![7; value_bytes].into(),
        mod_revision,
        version,
        ..KeyValue::default()
    };
    let live = || (1..count).map(|key| pair(key, 2 + key / 3, 1));
    let users = ["a", "b"].map(|name| User { name: name.into(), ..User::default() }).into();
    let accounts = Accounts { users, enabled: true, revision: 4, ..Accounts::default() };
    let leases = [(1, 60), (u64::MAX, 5)].into();
    let (state, mut file) = (SnapshotState { revision: count + 9, leases, accounts }, Vec::new());
    let last =
        vec![pair(0, count + 2, 0), KeyValue { mod_revision: count + 9, ..KeyValue::default() }];
    let mut rows = [vec![pair(0, 2, 1)], live().collect(), last].concat();
    write(&state, &mut rows, &mut |piece| io::Write::write_all(&mut file, &piece.blob)).unwrap();
    (file, (state, live().rev().collect()))
}

fn read(file: &[u8]) -> io::Result<Contents> {
    read_with(file, false)
}

fn read_with(file: &[u8], skip_hash_check: bool) -> io::Result<Contents> {
    let (mut reader, mut keys) =
        (SnapshotReader::open(Cursor::new(file), skip_hash_check)?, Vec::new());
    reader.read_keys(|pair| {
        keys.push(pair);
        Ok(())
    })?;
    Ok((reader.state, keys))
}

#[test]
fn contents_survive_trees_of_every_depth() {
    for (count, value_bytes) in [(1, 0), (5000, 0), (120, 70_000), (3, 600_000)] {
        let (file, contents) = sample(count, value_bytes);
        assert!(read(&file).unwrap() == contents, "{count} keys");
    }
}

#[test]
fn database_without_a_digest_needs_one_intact_meta_page() {
    for (torn, is_readable) in [(&[][..], true), (&[0], true), (&[1], true), (&[0, 1], false)] {
        let (mut file, contents) = sample(3, 10);
        file.truncate(file.len() - SHA256_OUTPUT_LEN);
        torn.iter().for_each(|page: &usize| file[page * 4096 + 40] ^= 1);
        assert!(read(&file).unwrap_err().to_string().contains("--skip-hash-check"));
        assert_eq!(read_with(&file, true).ok(), is_readable.then_some(contents), "{torn:?}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    /// The changes hit the starts of pages, where the structure is. With a matching digest, the
    /// result may be anything but a panic or a hang.
    #[test]
    fn damage_gives_an_error(
        changes in prop::collection::vec((0..32_usize, 0..96_usize, 0..32_u8), 1..6),
        length: prop::sample::Index,
    ) {
        let (intact, _) = sample(3, 22_000);
        let (mut file, end) = (intact.clone(), intact.len() - SHA256_OUTPUT_LEN);
        prop_assert!(read(&file[..length.index(file.len())]).is_err());
        for (page, offset, byte) in changes {
            file[end - (page + 1) * 4096 + offset] = byte;
        }
        prop_assert_eq!(read(&file).is_ok(), file == intact);
        let digest = ring::digest::digest(&SHA256, &file[..end]);
        file[end..].copy_from_slice(digest.as_ref());
        if let Err(error) = read(&file) {
            prop_assert_eq!(error.kind(), io::ErrorKind::InvalidData);
        }
    }
}
