//! Terms in records, and the trees that are derived from them.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::command::key::KeyRange;
use crate::mvcc::range::hash_keys;
use crate::snapshot::items::ItemV2;
use crate::state::record::{Metadata, Record, RecordV1, ValueV1};
use crate::state::terms::Terms;
use crate::testing::seed::seed;
use crate::value_log::ValueRef;

#[test]
fn layout_and_hash_are_frozen() {
    let terms = Terms::from_iter([(300, "b"), (0, "a")]);
    let plain = Record::new(b"k", &Metadata::new("".into(), 5, 4, 2, None), ValueV1::Inline(b"v"));
    let (key, terms) = (b"k", terms.as_bytes());
    let encode = |item| encode_v2("item", &item).unwrap();
    assert_eq!(terms, b"\0\x01a\xac\x02\x01b");
    assert_eq!(encode(ItemV2::Terms(terms)), [&[2, 11, 7], terms].concat());
    assert_eq!(
        encode(ItemV2::IndexedKey { key, record: (&plain).into(), terms }),
        [&[2, 10, 1, b'k', 5, 4, 2, 0, 0, 0, 0, 0, 1, b'v', 7], terms].concat()
    );
    let hash = xxhash_rust::xxh3::xxh3_64_with_seed(terms, plain.hash());
    assert_eq!(plain.with_terms(terms).hash(), hash);
}

#[test]
fn every_form_of_record_keeps_its_value_and_terms() {
    let metadata = Metadata { address: 10, ..Metadata::new("".into(), 1, 1, 1, None) };
    let terms = Terms::from_iter([(0, &[1; 512][..]), (u16::MAX, b"t")]);
    let stored = (0..300).map(|address| ValueV1::Stored(ValueRef::new(address, b"v")));
    for value in stored.chain([ValueV1::Inline(b""), ValueV1::Inline(&[2; 512])]) {
        let plain = Record::new(b"k", &metadata, value);
        let indexed = plain.with_terms(terms.as_bytes());
        assert_eq!([&plain, &indexed].map(|it| RecordV1::from(it).value), [value; 2]);
        assert_eq!(indexed.terms().collect::<Terms>(), terms);
        assert!(indexed != plain && indexed.with_terms(&[]) == plain);
    }
}

#[test]
fn trees_match_a_sorted_map_and_release_removed_records() {
    let mut rng = StdRng::seed_from_u64(seed());
    let (mut state, mut model) = (State::default(), BTreeMap::new());
    for step in 0..3000 {
        let (key, id) = (rng.random_range(0..200).to_string(), rng.random_range(0..2));
        if state.get(&key).is_none() {
            apply_next(&mut state, put(&key, b"v"));
        } else if rng.random_ratio(1, 8) {
            model.retain(|(_, row), _| *row != key);
            assert_eq!(state.discard_key(key.as_bytes()).unwrap().ref_count(), 1);
        } else {
            let term = rng.random_ratio(7, 8).then(|| format!("{}.", rng.random_range(0..30)));
            set_term(&mut state, &key, id, term.as_deref());
            model.insert((id, key.clone()), term.map(|term| Key::from(term + &key)));
        }
        if step % 100 != 0 {
            continue;
        }
        let (rebuilt, range) = (rebuild(&state), KeyRange::all().after("1.5").before("25"));
        let positions = model.iter().filter(|(at, _)| at.0 == id).filter_map(|it| it.1.clone());
        let mut expected: Vec<_> = positions.filter(|it| range.contains(it)).collect();
        expected.sort();
        let found = state.index_tree(id).range(&range).map(|it| it.position(id).unwrap());
        assert_eq!(found.collect::<Vec<_>>(), expected);
        assert_eq!(state.index_trees, rebuilt.index_trees);
        assert_eq!(
            (state.memory_bytes, state.term_bytes),
            (rebuilt.memory_bytes, rebuilt.term_bytes)
        );
        if step == 1500 {
            state = rebuilt;
        }
    }
}

#[test]
fn terms_take_memory_but_are_not_data() {
    let mut state = sample_state();
    let (before, revision) = (state.clone(), state.revision());
    set_term(&mut state, "a", 0, Some("term"));
    assert_eq!(state.memory_bytes, before.memory_bytes + 17);
    assert_eq!((state.revision(), state.data_bytes), (revision, before.data_bytes));
    assert_eq!(hash_keys(&state, revision).unwrap(), hash_keys(&before, revision).unwrap());
}
