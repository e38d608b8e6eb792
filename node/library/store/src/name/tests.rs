use std::fmt::Debug;
use std::net::Ipv4Addr;

use hearthdb_model::limits::KEY_BYTES_MAX;
use proptest::prelude::*;

use super::*;
use crate::{Id, Table};

const ID: &str = "01a2cebc-5f80-7c31-9d4e-6b0f8a27e513";
/// Short texts around the separator and the escape character, which often share a prefix.
const TEXT: &str = "[\0 #$%&/23é-]{0,3}";

fn text<K>(name: impl ToName<K>) -> String {
    key_text("", &name)
}

#[test]
fn the_format_is_frozen() {
    let borrowed = &(&7, &String::from("a"));
    for (actual, expected) in [
        (text::<String>("a/b #%"), "a/b #%"),
        (text::<String>(7), "7"),
        (text::<String>(Ipv4Addr::LOCALHOST), "127.0.0.1"),
        (text::<u8>(42), "00000000000000000042"),
        (text::<u64>(u64::MAX), "18446744073709551615"),
        (text::<i8>(-1), "-9999999999999999999"),
        (text::<i64>(i64::MIN), "-0776627963145224192"),
        (text::<i128>(-2), "-999999999999999999999999999999999999998"),
        (text::<Id>(ID.parse::<Id>().unwrap()), ID),
        (text::<(u64, String)>(borrowed), "00000000000000000007#a"),
        (text::<(String, bool)>(("a-b@c.de/é", true)), "a-b@c.de/é#true"),
        (text::<(String, String, String)>(("\n #%", "", " #%")), "%0A%20%23%25## #%"),
    ] {
        assert_eq!(actual, expected);
    }
}

#[test]
fn only_canonical_text_decodes() {
    for key in [
        "a",
        "a#7",
        "a#+0000000000000000007",
        "a#-9999999999999999999",
        "a#00000000000000000256",
        "a b#00000000000000000007",
        "%61#00000000000000000007",
        "%FF#00000000000000000007",
    ] {
        let error = decode_name::<(String, u8)>(key, 0).unwrap_err();
        assert_eq!((error.code(), error.key()), (Code::UnexpectedValue, Some(key)));
    }
    assert!(decode_name::<Id>(&ID.to_uppercase(), 0).is_err());
}

#[test]
fn every_prefix_leads_to_the_same_key() {
    let table = Table::<(), (String, u64, i8, String)>::new("t/");
    for key in [
        table.within("a#").key((1, -2, "bc")).as_str(),
        table.within(("a#", 1)).key((-2, "bc")).as_str(),
        table.within(("a#", &1, -2)).key("bc").as_str(),
        table.within("a#").within((1, -2)).key("bc").as_str(),
        table.within("a#").within(1).within(-2).within("b").key("c").as_str(),
    ] {
        assert_eq!(key, table.key(("a#", 1, -2, "bc")).as_str());
    }
}

#[test]
fn a_bound_is_limited_like_a_key() {
    let range = bounded::<String, _>(KeyRange::prefix("t".into()), "a".repeat(KEY_BYTES_MAX)..);
    assert_eq!(range.unwrap_err().code(), Code::KeyTooLong);
}

#[test]
fn ids_increase_and_are_strings_in_json() {
    let ids: Vec<_> = (0..1000).map(|_| Id::new()).collect();
    assert!(ids.is_sorted_by(|a, b| a < b));
    assert_eq!(serde_json::to_value(ids[0]).unwrap(), ids[0].to_string());
    assert_ordered_and_decodable(ids);
}

fn assert_ordered_and_decodable<K: Name + Ord + Debug>(mut names: Vec<K>) {
    let mut keys: Vec<_> = names.iter().map(|name| key_text::<K>("t/", name)).collect();
    keys.sort();
    names.sort();
    assert_eq!(Vec::from_iter(keys.iter().map(|key| decode_name::<K>(key, 2).unwrap())), names);
}

#[test]
fn extreme_integers_sort() {
    assert_ordered_and_decodable(vec![i64::MIN, -10, -9, -1, 0, 9, 10, i64::MAX]);
    assert_ordered_and_decodable(vec![i128::MIN, -1, 0, i128::MAX]);
    assert_ordered_and_decodable(vec![0, u128::MAX]);
}

proptest! {
    #[test]
    fn keys_sort_like_names(
        names in prop::collection::vec((any::<bool>(), TEXT, -2..2, TEXT), 12),
        numbers: [i64; 4],
    ) {
        assert_ordered_and_decodable(names);
        assert_ordered_and_decodable(numbers.into());
    }

    #[test]
    fn ranges_and_prefixes_select_exactly_their_names(
        names in prop::array::uniform3((TEXT, TEXT)),
        kinds: (Bound<()>, Bound<()>),
    ) {
        let table = Table::<(), (String, String)>::new("t/");
        let bounds = (kinds.0.map(|()| names[0].clone()), kinds.1.map(|()| names[1].clone()));
        let range = KeyRange::prefix(table.to_string());
        let range = bounded::<(String, String), _>(range, bounds.clone()).unwrap();
        let prefix = table.within(&names[0].0).to_string();
        for name in &names {
            let key = table.key(name).to_string();
            assert_eq!(range.contains(&key), bounds.contains(name));
            assert_eq!(key.starts_with(&prefix), name.0 == names[0].0);
        }
    }
}
