use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;

fn index() -> IndexDefinition {
    "t/:by:a,b.c".parse().unwrap()
}

#[test]
fn terms_are_frozen() {
    let (long, deep) = ("x".repeat(2698), "[".repeat(100_000) + &"]".repeat(100_000));
    for (row, term) in [
        (r#"{"a":"x","b":{"c":true}}"#, Ok(Some("sx\0$"))),
        (r#" { "b" : { "c" : -120 } , "a" : 120 } "#, Ok(Some("3120-w879"))),
        (r#"{"a":false,"b":[{"c":1}]}"#, Ok(Some("#!"))),
        (r#"{"a":1,"\u0061":-0,"\ud800":2}"#, Ok(Some("10!"))),
        (r#"{"a":"\u0000\u0001\ud834\udd1e\/\n"}"#, Ok(Some("s\x01\x01\x01\x02\u{1d11e}/\n\0!"))),
        (r#"{"a":7,"x":{"a":1},"y":"\\\",\"a\":2"}"#, Ok(Some("17!"))),
        (&format!(r#"{{"x":{deep},"a":7}}"#), Ok(Some("17!"))),
        (r#"{"a":null,"b":{"c":1.5}}"#, Ok(None)),
        (r#"{"a":1"#, Ok(None)),
        (r#"{"a":1} x"#, Ok(None)),
        ("{}", Ok(None)),
        ("7", Ok(None)),
        (r#"{"a":1.0}"#, Err(TermError::UnsupportedType)),
        (r#"{"a":1e3}"#, Err(TermError::UnsupportedType)),
        (r#"{"a":01}"#, Err(TermError::UnsupportedType)),
        (r#"{"a":[]}"#, Err(TermError::UnsupportedType)),
        (r#"{"a":"\ud800"}"#, Err(TermError::UnsupportedType)),
        (&format!(r#"{{"a":"{long}"}}"#), Err(TermError::TooLong { bytes: 2701, bytes_max: 2700 })),
    ] {
        assert_eq!(index().term(row.as_bytes()), term.map(|it| it.map(str::to_owned)), "{row:.80}");
    }
}

#[test]
fn errors_are_frozen() {
    let [time, number, lower] = Cast::ALL.map(TermError::InvalidCast);
    let long = format!(r#"{{"a":"{}"}}"#, "x".repeat(510));
    let too_long = index().term_within(long.as_bytes(), IndexLimits::at(12)).unwrap_err();
    let errors = [TermError::UnsupportedType, too_long, time, number, lower];
    let texts = [
        "an indexed field must be a string, an integer, a boolean or null",
        "the indexed fields take 513 bytes; the limit is 512",
        r#"a field with ::time must be a timestamp such as "2027-01-31T23:30:00Z" or null"#,
        "a field with ::number must be a number, a string that holds one, or null",
        "a field with ::lower must be a string or null",
    ];
    assert_eq!(errors.map(|error| error.to_string()), texts);
}

#[test]
fn name_is_the_definition() {
    let index = IndexDefinition::new("a:by:", &["unique", "b.c"], true).unwrap();
    assert_eq!((index.name(), index.prefix()), ("a:by::unique:unique,b.c", "a:by:"));
    assert_eq!(index.name().parse(), Ok(index));
    let index = IndexDefinition::new("a:by:b::time", &["by::lower", "b.c::time"], false).unwrap();
    assert_eq!(index.name(), "a:by:b::time:by:by::lower,b.c::time");
    assert_eq!(index.name().parse(), Ok(index));
    for (name, message) in [
        ("t/:email", "must be PREFIX:by:FIELDS"),
        (":by:a", "must not be empty"),
        ("\0:by:a", "control characters"),
        ("t/:by:a..b", "is not a field"),
        ("t/:by:a::date", "unknown cast"),
        ("t/:by:a::lower::time", "unknown cast"),
        ("t/:by:a::lower::unicode", "unknown cast"),
        ("t/:by:a:::time", "is not a field"),
        ("t/:by:a,b,c,d,e", "5 fields; must be 1 to 4"),
        (&format!("t/:by:{}", "a".repeat(251)), "257 bytes; the limit is 256"),
    ] {
        assert!(name.parse::<IndexDefinition>().unwrap_err().contains(message), "{name}");
    }
}

#[test]
fn internal_name_determines_the_rule_of_lower() {
    let new: IndexDefinition = "t/:by:a,b::lower".parse().unwrap();
    let old = new.clone().with_ascii_lower();
    let row = r#"{"a":"É","b":"AÉ"}"#.as_bytes();
    for (index, internal_name, term) in
        [(&old, "t/:by:a,b::lower", "sÉ\0saÉ\0"), (&new, "t/:by:a,b::lower::unicode", "sÉ\0saé\0")]
    {
        assert_eq!((index.name(), index.internal_name()), ("t/:by:a,b::lower", internal_name));
        assert_eq!(IndexDefinition::from_internal_name(internal_name).as_ref(), Ok(index));
        assert_eq!(index.term(row).unwrap().unwrap(), term);
    }
    assert_eq!((old.replacement(), new.replacement()), (Some(new.clone()), None));
    assert_eq!((index().internal_name(), index().replacement()), (index().name(), None));
    assert!(IndexDefinition::from_internal_name("t/:by:a::unicode").is_err());
    for (position, lowered) in
        [("sÉ\0sÉ\0t/É", "sÉ\0sé\0t/É"), ("17sÉ", "17sé"), ("17!t/É", "17!t/É"), ("sÉ", "sÉ")]
    {
        assert_eq!(new.lower_position(position.as_bytes()), lowered.as_bytes());
    }
}

#[test]
fn limits_count_every_index_whose_prefix_matches_a_row() {
    let limits = IndexLimits { indexes_max: 6, row_indexes_max: 3, term_bytes_max: 0 };
    let others = ["a/", "a/b/", "a/b/", "a/c/", "d/"];
    for (prefix, limit) in
        [("a", Some(3)), ("a/", Some(3)), ("a/b/c/", Some(3)), ("a/c/", None), ("d", None)]
    {
        assert_eq!(limits.exceeded_by(prefix, &others), limit, "{prefix}");
    }
    assert_eq!(limits.exceeded_by("g/", &["a/", "b/", "c/", "d/", "e/", "f/"]), Some(6));
}

fn scalar() -> impl Strategy<Value = Value> {
    prop_oneof![
        any::<bool>().prop_map(Value::from),
        (any::<i64>(), 0..64).prop_map(|(number, shift)| Value::from(number >> shift)),
        "[\0-\x02!s\"\\\\}é]{0,3}".prop_map(Value::from),
    ]
}

proptest! {
    #[test]
    fn positions_sort_by_value_and_key(
        mut rows in prop::collection::vec((scalar(), prop::option::of(scalar()), "[\0!a]{0,2}"), 20)
    ) {
        let order = |it: &Value| (it.as_str().map(str::to_owned), it.as_i64(), it.as_bool());
        rows.sort_by_key(|(a, c, key)| (order(a), c.as_ref().map(order), key.clone()));
        rows.dedup();
        let positions = rows.iter().map(|(a, c, key)| {
            let row = json!({"a": a, "b": {"c": c}}).to_string();
            let term = index().term(row.as_bytes()).unwrap().unwrap();
            assert_eq!(has_null(term.as_bytes()), c.is_none());
            let position = term + key;
            assert_eq!(index().row_key(&position), Some(key.as_str()));
            position
        });
        prop_assert!(positions.is_sorted_by(|a, b| a < b));
    }

    #[test]
    fn malformed_rows_do_not_panic(row in r#"\{"a":[-{}\[\]",:\\u0aé]{0,12}\}"#) {
        drop((index().term(row.as_bytes()), index().row_key(&row), has_null(row.as_bytes())));
    }
}
