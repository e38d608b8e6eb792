use std::collections::{BTreeMap, HashMap, HashSet};

use proptest::prelude::*;
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::*;

fn write<T: Serialize + DeserializeOwned>(value: T) -> Result<Bytes> {
    encode::<T, T>(&value)
}

#[derive(Serialize, Deserialize)]
struct Computed {
    z: u8,
    #[serde(skip_deserializing, skip_serializing_if = "Option::is_none")]
    a: Option<u8>,
}

#[derive(Serialize, Deserialize)]
struct Flat<T> {
    n: u8,
    #[serde(flatten)]
    rest: T,
}

#[derive(Serialize, Deserialize)]
enum Variant {
    A { row: Computed },
}

#[derive(Serialize, Deserialize)]
struct Listener {
    #[serde(default = "default_port", skip_serializing_if = "Option::is_none")]
    port: Option<u16>,
}

fn default_port() -> Option<u16> {
    Some(80)
}

fn nested(levels: usize) -> Value {
    (0..levels).fold(json!(0), |value, _| Value::Array(vec![value]))
}

#[test]
fn a_value_that_would_not_read_back_is_refused() {
    for (result, cause) in [
        (write(f64::NAN), "represent NaN"),
        (write(vec![Some(f32::INFINITY)]), "represent inf"),
        (write(HashMap::from([(1, Ok::<_, ()>(Some(f64::NAN)))])), "represent NaN"),
        (write(Some(None::<u8>)), "read as None"),
        (write(Some(Value::Null)), "read as None"),
        (write(HashMap::from([((1, 2), 3)])), "key must be a string"),
        (write(Flat { n: 1, rest: json!({"n": 2}) }), "duplicate map key"),
        (write(Flat { n: 1, rest: HashMap::from([(1, 2)]) }), "invalid type"),
        (write(Flat { n: 1, rest: Computed { z: 1, a: Some(2) } }), "skip_deserializing"),
        (
            write(Flat { n: 1, rest: Variant::A { row: Computed { z: 1, a: Some(2) } } }),
            r#"field "A.row.a""#,
        ),
        (write(Listener { port: None }), "not the field's default"),
        (write(nested(DEPTH_MAX + 1)), "recursion limit"),
        (write(nested(1000)), "recursion limit"),
    ] {
        let error = result.expect_err(cause);
        assert!(error.code() == Code::InvalidBody && error.to_string().contains(cause), "{error}");
    }
    assert!(write(nested(DEPTH_MAX)).is_ok());
}

#[test]
fn maps_and_hash_sets_are_sorted_and_everything_else_is_exact() {
    #[derive(Serialize, Deserialize)]
    struct Patch(#[serde(deserialize_with = "present")] Option<Option<u8>>);
    fn present<'a, D: Deserializer<'a>>(json: D) -> Result<Option<Option<u8>>, D::Error> {
        Option::deserialize(json).map(Some)
    }
    for (result, expected) in [
        (write(Computed { z: 1, a: Some(2) }), r#"{"z":1,"a":2}"#),
        (write((HashSet::from([3, 10, 2, 1]), vec![2, 1])), "[[1,10,2,3],[2,1]]"),
        (write(Flat { n: 1, rest: json!({"\"": 2}) }), r#"{"\"":2,"n":1}"#),
        (write(BTreeMap::from([(2, 0.1_f32), (10, -0.0)])), r#"{"10":-0.0,"2":0.1}"#),
        (write(RawValue::from_string("[1, 2]".into()).unwrap()), "[1, 2]"),
        (write(Some([None::<u8>])), "[null]"),
        (write(Patch(Some(None))), "null"),
    ] {
        assert_eq!(result.unwrap(), expected);
    }
}

proptest! {
    #[test]
    fn equal_maps_have_equal_bytes_and_read_back(entries: [(i128, (u128, f32, f64, char)); 4]) {
        let json = write(HashMap::from(entries)).unwrap();
        assert_eq!(json, write(BTreeMap::from(entries)).unwrap());
        assert_eq!(decode::<BTreeMap<_, _>>("", &json).unwrap(), BTreeMap::from(entries));
    }
}
