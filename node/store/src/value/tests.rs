use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::Ipv6Addr;

use proptest::prelude::*;
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::*;

fn write<T: Serialize + DeserializeOwned>(value: T) -> Result<Bytes> {
    encode::<T, T>(&value)
}

#[derive(Serialize, Deserialize, PartialEq, Eq, Hash)]
struct Item {
    #[serde(skip_serializing_if = "Option::is_none")]
    id: Option<u8>,
    #[serde(alias = "old")]
    a: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    b: Option<u8>,
}

#[derive(Serialize, Deserialize)]
struct Flat<T> {
    n: u8,
    #[serde(flatten)]
    rest: T,
}

#[derive(Serialize, Deserialize)]
#[serde(tag = "t")]
enum Tagged {
    A(Item),
    B {
        c: u8,
    },
    #[serde(other)]
    Other,
}

#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum Untagged {
    Both { c: u8, x: u8 },
    A(Item),
    C { c: u8 },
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
        (write(nested(DEPTH_MAX + 1)), "recursion limit"),
        (write(nested(1000)), "recursion limit"),
    ] {
        let error = result.expect_err(cause);
        assert!(error.code() == Code::InvalidBody && error.to_string().contains(cause), "{error}");
    }
    assert!(write(nested(DEPTH_MAX)).is_ok());
}

#[test]
fn maps_are_sorted_and_everything_else_is_exact() {
    #[derive(Serialize, Deserialize)]
    struct Patch(#[serde(deserialize_with = "present")] Option<Option<u8>>);
    fn present<'a, D: Deserializer<'a>>(json: D) -> Result<Option<Option<u8>>, D::Error> {
        Option::deserialize(json).map(Some)
    }
    for (result, expected) in [
        (write(Item { id: Some(1), a: 2, b: None }), r#"{"id":1,"a":2}"#),
        (write(Flat { n: 1, rest: json!({"\"": 2}) }), r#"{"\"":2,"n":1}"#),
        (write(BTreeMap::from([(2, 0.1_f32), (10, -0.0)])), r#"{"10":-0.0,"2":0.1}"#),
        (write(RawValue::from_string("[1, 2]".into()).unwrap()), "[1, 2]"),
        (write(Some([None::<u8>])), "[null]"),
        (write(Patch(Some(None))), "null"),
    ] {
        assert_eq!(result.unwrap(), expected);
    }
}

/// Puts quotes around words.
fn quoted(json: &str) -> String {
    let runs = json.as_bytes().chunk_by(|a, b| a.is_ascii_alphabetic() == b.is_ascii_alphabetic());
    runs.map(|run| match str::from_utf8(run).unwrap() {
        word if run[0].is_ascii_alphabetic() && word != "null" => format!("{word:?}"),
        other => other.to_owned(),
    })
    .collect()
}

/// Each case is the stored, the new and the expected JSON.
fn assert_merges<T: Serialize + DeserializeOwned>(cases: &[[&str; 3]]) {
    for case in cases {
        let [stored, new, expected] = case.map(quoted);
        let merged = keep_unknown_fields::<T>(stored.as_bytes(), new.into());
        assert_eq!(merged.unwrap(), expected, "{case:?}");
    }
}

#[test]
fn unknown_fields_are_kept_and_known_ones_do_not_return() {
    assert_merges::<Item>(&[
        [" { x: 1.10, a: 1, y: {z:[]} } ", "{a:2}", "{a:2,x:1.10,y:{z:[]}}"],
        ["{a:1,b:1,x:null}", "{a:1}", "{a:1,x:null}"],
        ["{old:1,b:null,x:1}", "{a:2}", "{a:2,x:1}"],
        ["{a:undecodable,x:1}", "{a:2}", "{a:2}"],
    ]);
    assert_merges::<HashMap<String, Option<Item>>>(&[
        ["{p:{a:1,x:1},q:{a:1,x:2}}", "{q:{a:2},r:{a:1}}", "{q:{a:2,x:2},r:{a:1}}"],
        ["{p:{a:1,x:1}}", "{p:null}", "{p:null}"],
    ]);
    assert_merges::<HashMap<Ipv6Addr, u8>>(&[
        [r#"{"::01":1}"#, "{}", "{}"],
        [r#"{"::01":1}"#, r#"{"::1":1}"#, r#"{"::1":1}"#],
    ]);
    assert_merges::<Value>(&[["{b:1, a:1}", "{a:1}", "{a:1}"]]);
    assert_merges::<Flat<Item>>(&[["{n:1,old:1,b:null,x:1}", "{a:2,n:2}", "{a:2,n:2,x:1}"]]);
    assert_merges::<Result<Item, Item>>(&[
        ["{Ok:{a:1,x:1}}", "{Ok:{a:2}}", "{Ok:{a:2,x:1}}"],
        ["{Ok:{a:1,x:1}}", "{Err:{a:1}}", "{Err:{a:1}}"],
    ]);
    assert_merges::<Tagged>(&[
        ["{t:A,old:1,x:1}", "{t:A,a:2}", "{t:A,a:2,x:1}"],
        ["{t:B,c:1,b:1,x:1}", "{t:A,a:2}", "{t:A,a:2,x:1}"],
    ]);
    assert_merges::<Untagged>(&[
        ["{a:1,x:1}", "{a:2}", "{a:2,x:1}"],
        ["{a:1,x:1}", "{c:1}", "{c:1}"],
    ]);
}

#[test]
fn unknown_fields_stay_with_their_element() {
    let (plain, with_ids) = ("[{a:1,x:1},{a:2,x:2}]", "[{id:1,a:1,x:1},{id:2,a:2,x:2}]");
    assert_merges::<Vec<Item>>(&[
        [plain, "[{a:2}]", "[{a:2,x:2}]"],
        [plain, "[{a:0},{a:2},{a:1}]", "[{a:0},{a:2,x:2},{a:1,x:1}]"],
        [plain, "[{a:1},{a:2,b:1},{a:4}]", "[{a:1,x:1},{a:2,b:1,x:2},{a:4}]"],
        ["[{old:1},{old:2}]", "[{a:3}]", "[{a:3}]"],
        [with_ids, "[{id:2,a:3}]", "[{id:2,a:3,x:2}]"],
        [with_ids, "[{id:3,a:1},{id:2,a:2}]", "[{id:3,a:1},{id:2,a:2,x:2}]"],
        ["[{a:1,x:1},{a:1,x:2}]", "[{a:1,b:3},{a:1}]", "[{a:1,b:3,x:1},{a:1,x:2}]"],
    ]);
    // Keeping `x` might give it to another element, and dropping it might lose data.
    for [stored, new] in
        [[plain, "[{a:3}]"], [plain, "[{a:2,b:1}]"], ["[{a:1,b:1,x:1}]", "[{a:2,b:1}]"]]
    {
        assert_refused::<Vec<Item>>(stored, new, "edited or replaced");
    }
}

#[derive(Serialize, Deserialize, Default, PartialEq, Eq, Hash)]
enum Colour {
    #[default]
    Red,
    Blue,
    #[serde(other)]
    Other,
}

#[derive(Serialize, Deserialize)]
struct Renamed<T> {
    #[serde(default)]
    c: Colour,
    #[serde(alias = "was")]
    v: T,
}

fn assert_refused<T: Serialize + DeserializeOwned>(stored: &str, new: &str, detail: &str) {
    let merged = keep_unknown_fields::<T>(quoted(stored).as_bytes(), quoted(new).into());
    assert!(merged.unwrap_err().detail().contains(detail), "{new}");
}

#[test]
fn unknown_variants_are_kept_unless_they_are_changed() {
    assert_merges::<Colour>(&[["Pink", "Other", "Pink"], ["Pink", "Red", "Red"]]);
    assert_merges::<Renamed<Tagged>>(&[
        ["{c:Pink,v:{t:C,x:1}}", "{c:Other,v:{t:Other}}", "{c:Pink,v:{t:C,x:1}}"],
        ["{v:{t:C,x:1}}", "{c:Red,v:{t:Other}}", "{c:Red,v:{t:C,x:1}}"],
    ]);
    for case in [
        ["[Pink,Red,Grey]", "[Blue,Red]", "[Blue,Red]"],
        ["[Pink,Red]", "[Blue,Red,Other]", "[Blue,Red,Pink]"],
    ] {
        assert_merges::<Vec<Colour>>(&[case]);
        assert_merges::<HashSet<Colour>>(&[case]);
    }
    assert_merges::<HashSet<Colour>>(&[["[Pink,Red,Grey]", "[Other,Blue]", "[Pink,Blue,Grey]"]]);
    let map = "{Blue:Pink,Grey:Red,Pink:Red}";
    assert_merges::<HashMap<Colour, Colour>>(&[
        [map, "{Blue:Other,Other:Red}", map],
        [map, "{Blue:Other}", "{Blue:Pink}"],
    ]);
    assert_refused::<HashMap<Colour, Colour>>(map, "{Other:Blue}", "fallback variant");
    let both = "{Other:Red,Pink:Red}";
    assert_refused::<HashMap<Colour, Colour>>(both, "{Other:Blue}", "fallback variant");
    let edited = "[{c:Blue,v:Other}]";
    assert_refused::<Vec<Renamed<Colour>>>("[{c:Red,v:Pink}]", edited, "edited or replaced");
    let edited = "[{c:Blue,v:1.0}]";
    assert_merges::<Vec<Renamed<f64>>>(&[["[{c:Red,v:1}]", edited, edited]]);
}

#[test]
fn unknown_fields_follow_an_alias() {
    assert_merges::<Renamed<Item>>(&[[
        "{was:{old:1,x:1},y:{z:1}}",
        "{c:Red,v:{a:2}}",
        "{c:Red,v:{a:2,x:1},y:{z:1}}",
    ]]);
    assert_merges::<Flat<Renamed<Colour>>>(&[[
        "{n:1,was:Pink}",
        "{c:Red,n:2,v:Other}",
        "{c:Red,n:2,v:Pink}",
    ]]);
}

#[derive(Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Shade {
    Red,
    #[default]
    #[serde(other)]
    Other,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

#[derive(Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Sparse<T: Default + PartialEq> {
    n: u32,
    #[serde(default, alias = "was", skip_serializing_if = "is_default")]
    v: T,
}

#[test]
fn unknown_parts_of_skipped_fields_are_kept() {
    #[derive(Serialize, Deserialize, Default, PartialEq)]
    #[serde(tag = "t")]
    enum Kind {
        #[default]
        #[serde(other)]
        Other,
    }
    assert_merges::<Sparse<Kind>>(&[["{n:1,v:{t:C}}", "{n:2}", "{n:2,v:{t:C}}"]]);
    assert_merges::<Sparse<Shade>>(&[
        ["{n:1,v:Pink}", "{n:2}", "{n:2,v:Pink}"],
        ["{n:1,was:Pink}", "{n:2}", "{n:2,was:Pink}"],
        ["{n:1,was:Pink}", "{n:1,v:Red}", "{n:1,v:Red}"],
        ["{n:1,v:Red}", "{n:1}", "{n:1}"],
    ]);
    assert_merges::<Sparse<Sparse<Shade>>>(&[
        ["{n:1,v:{n:0,x:1}}", "{n:2}", "{n:2,v:{n:0,x:1}}"],
        ["{n:1,was:{n:0,v:Pink,x:1}}", "{n:1,v:{n:1}}", "{n:1,v:{n:1,v:Pink,x:1}}"],
        ["{n:1,v:{n:1,was:Red}}", "{n:1}", "{n:1}"],
    ]);
    assert_merges::<Sparse<(u8, Shade)>>(&[[
        "{n:1,v:[0,Pink]}",
        "{n:1,v:[1,Other]}",
        "{n:1,v:[1,Pink]}",
    ]]);
    assert_refused::<Sparse<Sparse<Shade>>>("{n:1,v:{n:1,v:Pink}}", "{n:1}", "skipped");
}

#[test]
fn variants_may_give_one_name_different_types() {
    #[derive(Serialize, Deserialize)]
    #[serde(tag = "t")]
    enum Internal {
        A(Sparse<u8>),
        B { n: u32 },
        C(Sparse<String>),
        D(Sparse<Shade>),
    }
    #[derive(Serialize, Deserialize)]
    #[serde(tag = "t", content = "c")]
    enum Adjacent {
        A(Sparse<u8>),
        B { n: u32 },
    }
    #[derive(Serialize, Deserialize)]
    #[serde(untagged)]
    enum Bare {
        A { a: Sparse<String>, p: u8 },
        B { a: Sparse<Shade> },
    }
    assert_merges::<BTreeMap<String, Internal>>(&[
        [
            "{p:{t:A,n:1,v:0},q:{t:B,n:1,v:7}}",
            "{p:{t:A,n:2},q:{t:B,n:1}}",
            "{p:{t:A,n:2},q:{t:B,n:1,v:7}}",
        ],
        [
            r#"{p:{t:C,n:1,v:""},q:{t:D,n:1,v:Pink}}"#,
            "{p:{t:C,n:2},q:{t:D,n:1}}",
            "{p:{t:C,n:2},q:{t:D,n:1,v:Pink}}",
        ],
        [
            "{p:{t:B,n:1,v:6},q:{t:B,n:1,v:7}}",
            "{p:{t:A,n:1},q:{t:B,n:1}}",
            "{p:{t:A,n:1},q:{t:B,n:1,v:7}}",
        ],
    ]);
    assert_merges::<Vec<Adjacent>>(&[[
        "[{t:A,c:{n:1,v:0}},{t:B,c:{n:1,v:7}}]",
        "[{t:A,c:{n:1}},{t:B,c:{n:1}}]",
        "[{t:A,c:{n:1}},{t:B,c:{n:1,v:7}}]",
    ]]);
    assert_merges::<Vec<Bare>>(&[[
        r#"[{a:{n:1,v:""},p:1},{a:{n:1,v:Pink}}]"#,
        "[{a:{n:1},p:1},{a:{n:1}}]",
        "[{a:{n:1},p:1},{a:{n:1,v:Pink}}]",
    ]]);
    let [stored, new] = ["{t:B,n:#,v:#}", "{t:B,n:#}"].map(|it| array(0..2000, it));
    assert_merges::<Vec<Internal>>(&[[&stored, &new, &stored]]);
}

#[test]
fn untagged_variants_may_have_the_same_names() {
    #[derive(Serialize, Deserialize)]
    #[serde(untagged)]
    enum Bare<P> {
        A { a: Sparse<String>, p: u8 },
        B { a: Sparse<Shade>, p: P },
        C { a: Flat<()>, p: String },
    }
    let new = "[{a:{n:1},p:1},{a:{n:1},p:300}]";
    let stored = r#"[{a:{n:1,v:""},p:1},{a:{n:1,v:""},p:300}]"#;
    assert_merges::<Vec<Bare<u32>>>(&[[stored, new, &stored.replacen(r#",v:"""#, "", 1)]]);
    let [stored, new, merged] = [
        r#"{a:{n:#,v:""},p:1},{a:{n:#,v:7},p:q}"#,
        "{a:{n:#},p:1},{a:{n:#},p:q}",
        "{a:{n:#},p:1},{a:{n:#,v:7},p:q}",
    ]
    .map(|it| array(0..20, it));
    assert_merges::<Vec<Bare<u32>>>(&[[&stored, &new, &merged]]);
}

#[derive(Serialize, Deserialize, Default, PartialEq, Eq, Hash)]
#[serde(from = "String")]
enum Manual {
    Red,
    #[default]
    Other,
}

impl From<String> for Manual {
    fn from(name: String) -> Self {
        if name == "Red" { Self::Red } else { Self::Other }
    }
}

#[test]
fn a_skipped_hand_written_fallback_is_kept() {
    assert_merges::<Sparse<Manual>>(&[
        ["{n:1,v:Pink}", "{n:2}", "{n:2,v:Pink}"],
        ["{n:1,was:Pink}", "{n:2}", "{n:2,was:Pink}"],
        ["{n:1,v:Pink}", "{n:1,v:Red}", "{n:1,v:Red}"],
        ["{n:1,v:Red}", "{n:1}", "{n:1}"],
    ]);
    assert_merges::<Sparse<Sparse<Manual>>>(&[
        ["{n:1,v:{n:0,v:Pink}}", "{n:2}", "{n:2,v:{n:0,v:Pink}}"],
        ["{n:1,v:{n:0,v:Pink}}", "{n:1,v:{n:1}}", "{n:1,v:{n:1,v:Pink}}"],
    ]);
    assert_refused::<Sparse<Sparse<Manual>>>("{n:1,v:{n:1,v:Pink}}", "{n:1}", "skipped");
    let [stored, new] = ["{n:#,v:Pink}", "{n:#}"].map(|it| format!("[1,{}]", array(0..2000, it)));
    assert_merges::<(Box<RawValue>, HashSet<Sparse<Manual>>)>(&[[&stored, &new, &stored]]);
}

#[test]
fn a_read_only_field_does_not_return_whatever_its_type() {
    #[derive(Serialize, Deserialize)]
    struct Legacy<T> {
        #[serde(default, skip_serializing, rename = "v")]
        _v: T,
    }
    assert_merges::<Legacy<Value>>(&[["{v:{a:text},x:1}", "{}", "{x:1}"]]);
    assert_merges::<(Legacy<Shade>, Sparse<Shade>)>(&[[
        "[{v:Pink},{n:1,v:Pink}]",
        "[{},{n:2}]",
        "[{},{n:2,v:Pink}]",
    ]]);
}

#[test]
fn a_flattened_field_is_not_taken_for_read_only() {
    #[derive(Serialize, Deserialize)]
    enum External {
        A {
            #[serde(default, skip_serializing_if = "is_default")]
            v: Shade,
        },
    }
    assert_merges::<Flat<External>>(&[["{A:{v:Pink},n:1}", "{A:{},n:2}", "{A:{v:Pink},n:2}"]]);
    #[derive(Serialize, Deserialize)]
    struct Skipping {
        #[serde(default, skip_serializing_if = "is_default")]
        v: Manual,
    }
    assert_merges::<Flat<Skipping>>(&[["{n:1,v:Pink}", "{n:2}", "{n:2,v:Pink}"]]);
}

#[test]
fn similar_elements_are_not_confused() {
    let stored = "[[Pink,Red],[Red,Grey]]";
    assert_merges::<Vec<Vec<Shade>>>(&[[stored, "[[Red,Other]]", "[[Red,Grey]]"]]);
    for _ in 0..32 {
        assert_merges::<Vec<HashSet<Shade>>>(&[[stored, "[[Other,Red],[Red,Other]]", stored]]);
    }
    let twins = "[{id:1,a:1,x:1},{id:1,a:2,x:2}]";
    assert_refused::<Vec<Item>>(twins, "[{id:1,a:3}]", "edited or replaced");
    assert_merges::<Vec<Item>>(&[[
        twins,
        "[{id:1,a:1},{id:1,a:3}]",
        "[{id:1,a:1,x:1},{id:1,a:3,x:2}]",
    ]]);
}

#[test]
fn removed_and_read_only_fields_do_not_return() {
    #[derive(Serialize, Deserialize)]
    struct Legacy {
        #[serde(default, skip_serializing, rename = "v")]
        _v: Vec<String>,
        #[serde(default, skip_serializing, rename = "p")]
        _p: std::path::PathBuf,
    }
    assert_merges::<Legacy>(&[["{v:[text],p:text,x:1}", "{}", "{x:1}"]]);
    assert_merges::<Sparse<Option<Item>>>(&[["{n:1,v:{a:1,x:1}}", "{n:1}", "{n:1}"]]);
    assert_merges::<Sparse<Vec<Item>>>(&[["{n:1,v:[{a:1,x:1}]}", "{n:1}", "{n:1}"]]);
    assert_merges::<Sparse<HashMap<String, Item>>>(&[["{n:1,v:{p:{a:1,x:1}}}", "{n:1}", "{n:1}"]]);
    assert_merges::<Flat<HashMap<String, Item>>>(&[["{n:1,p:{a:1,x:1}}", "{n:1}", "{n:1}"]]);
}

#[test]
fn unknown_variants_stay_with_their_element_of_a_set() {
    type Set = BTreeSet<BTreeMap<String, Shade>>;
    let stored = "[{b:Pink},{a:Grey},{b:Teal}]";
    assert_merges::<Set>(&[
        [stored, "[{a:Other},{b:Other}]", "[{a:Grey},{b:Pink},{b:Teal}]"],
        [stored, "[{a:Other}]", "[{a:Grey}]"],
    ]);
    assert_refused::<Set>(stored, "[{a:Other},{b:Other,c:Red}]", "edited or replaced");
    assert_refused::<Set>("[{id:Pink},{id:Grey}]", "[{c:Red,id:Other}]", "cannot tell apart");
    assert_refused::<Set>("[{b:Pink}]", "[{a:Red},{b:Other,c:Red}]", "edited or replaced");
}

#[test]
fn a_value_without_unknown_parts_is_decoded_once_and_not_copied() {
    thread_local!(static DECODED: Cell<u32> = const { Cell::new(0) });
    #[derive(Serialize)]
    struct Counted(Value);
    impl<'a> Deserialize<'a> for Counted {
        fn deserialize<D: Deserializer<'a>>(json: D) -> Result<Self, D::Error> {
            DECODED.set(DECODED.get() + 1);
            Value::deserialize(json).map(Self)
        }
    }
    for case in [["1", "2"], ["{a:1}", "{a:2}"], ["{b: [1, 2], a: 1}", "{a:2,b:[1]}"]] {
        let [stored, new] = case.map(|json| Bytes::from(quoted(json)));
        let merged = keep_unknown_fields::<Counted>(&stored, new.clone()).unwrap();
        assert_eq!((merged.as_ptr(), DECODED.take()), (new.as_ptr(), 1));
    }
}

/// A newer version of `Sparse<Shade>`.
#[derive(Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Newer {
    #[serde(default, skip_serializing_if = "is_default")]
    x: u8,
    #[serde(skip_serializing_if = "is_default")]
    v: Option<String>,
    n: u32,
}

fn newer() -> impl Strategy<Value = Newer> {
    let variant = prop::sample::select(&[None, Some("Red"), Some("Pink"), Some("Grey")]);
    (0..2_u8, variant, 0..3_u32).prop_map(|(x, v, n)| Newer { x, v: v.map(String::from), n })
}

type Row<T> = (Sparse<T>, Vec<T>, BTreeSet<T>, HashSet<T>);

/// Makes the same change in either version. Only changes from 5 on may be refused.
fn edit<T: Clone + Default + Ord + std::hash::Hash>(
    row: &mut Row<T>,
    change: u8,
    n: fn(&mut T) -> &mut u32,
) {
    let renumber = |mut element: T, from| {
        if *n(&mut element) == from {
            *n(&mut element) = 9;
        }
        element
    };
    match change {
        0 => row.0.n += 1,
        1 => *n(&mut row.0.v) += 1,
        2 => row.1.retain_mut(|it| *n(it) != 1),
        3 => row.2.retain(|it| *n(&mut it.clone()) != 1),
        4 => row.3.extend([renumber(T::default(), 0)]),
        5 => *n(&mut row.0.v) = 0,
        6 => row.1 = row.1.drain(..).map(|it| renumber(it, 1)).collect(),
        _ => row.3 = row.3.drain().map(|it| renumber(it, 1)).collect(),
    }
}

fn array(numbers: impl IntoIterator<Item = u32>, element: &str) -> String {
    let elements = numbers.into_iter().map(|number| element.replace('#', &number.to_string()));
    format!("[{}]", Vec::from_iter(elements).join(","))
}

#[test]
fn large_and_deep_values_merge_within_the_limits() {
    let [stored, new, merged] = ["{old:#,x:#}", "{a:#}", "{a:#,x:#}"].map(|it| array(0..2000, it));
    assert_merges::<Vec<Item>>(&[[&stored, &new, &merged]]);
    let [stored, new] = ["{n:#,v:Pink}", "{n:#}"].map(|it| array(0..2000, it));
    assert_merges::<HashSet<Sparse<Shade>>>(&[[&stored, &new, &stored]]);
    let deep = format!("{{a:1,x:{}{}}}", "[".repeat(5000), "]".repeat(5000));
    assert_merges::<Item>(&[[&deep, "{a:1}", &deep]]);

    let full = format!(r#"{{"a":1,"x":"{}"}}"#, "x".repeat(VALUE_BYTES_MAX - 14));
    let error = keep_unknown_fields::<Item>(full.as_bytes(), quoted("{a:10}").into()).unwrap_err();
    assert_eq!(error.code(), Code::BodyTooLarge);
}

proptest! {
    #[test]
    fn an_old_version_changes_only_what_it_edits(
        v in newer(),
        list in prop::collection::vec(newer(), 0..5),
        change in 0..8_u8,
    ) {
        let (sorted, hashed) = (list.iter().cloned().collect(), list.iter().cloned().collect());
        let mut row: Row<Newer> = (Sparse { n: 0, v }, list, sorted, hashed);
        let stored = write(row.clone()).unwrap();
        let mut old: Row<Sparse<Shade>> = decode("", &stored).unwrap();
        let has_unknown = decode::<Row<Newer>>("", &write(old.clone()).unwrap()).unwrap() != row;
        edit(&mut old, change, |it| &mut it.n);
        edit(&mut row, change, |it| &mut it.n);
        match keep_unknown_fields::<Row<Sparse<Shade>>>(&stored, write(old).unwrap()) {
            Ok(merged) => prop_assert_eq!(decode::<Row<Newer>>("", &merged).unwrap(), row),
            Err(error) => prop_assert!(has_unknown && change >= 5, "{error}"),
        }
    }

    #[test]
    fn equal_maps_have_equal_bytes_and_read_back(entries: [(i128, (u128, f32, f64, char)); 4]) {
        let json = write(HashMap::from(entries)).unwrap();
        assert_eq!(json, write(BTreeMap::from(entries)).unwrap());
        assert_eq!(decode::<BTreeMap<_, _>>("", &json).unwrap(), BTreeMap::from(entries));
    }

    #[test]
    fn removing_and_reordering_elements_keeps_their_fields(
        kept in prop::sample::subsequence(Vec::from_iter(0..6_u32), 0..=6).prop_shuffle(),
    ) {
        let [new, merged] = ["{a:#}", "{a:#,x:#}"].map(|it| array(kept.clone(), it));
        let stored = array(0..6, "{a:#,x:#}");
        assert_merges::<Vec<Item>>(&[[&stored, &new, &merged]]);
        assert_merges::<HashSet<Item>>(&[[&stored, &new, &merged]]);
    }
}
