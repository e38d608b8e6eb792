//! Derives the types and defaults of a table's columns from the Rust type of its rows.
//!
//! Serde has no schema, so the type is asked. The [probe](crate::index::probe) shows what it expects of
//! a field, and [`decode_at`] whether it accepts a sample there. A row of such samples, less one field,
//! then decodes to the default of that field. Whatever stays in doubt is unknown.

use std::collections::BTreeMap;
use std::time::{SystemTime, UNIX_EPOCH};

use hearthdb_api::columns::{ColumnInfo, ColumnType, Notation, VALUE_COLUMN};
use hearthdb_api::tables::TableInfo;
use hearthdb_model::index::Timestamp;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;

use super::row::{Fields, to_object};
use crate::index::probe::{BOOLEAN, ELEMENT, INTEGER, Kind, STRING, probe};
use crate::value::round_trip;

/// Maximum size of a default's JSON. A larger one is unknown, which keeps the catalog small.
pub(super) const DEFAULT_BYTES_MAX: usize = 1024;
/// Maximum number of names in the path of a sample, which ends the search in a recursive type.
const DEPTH_MAX: usize = 5;

/// Maximum number of names in a path of [`field_paths`].
const PATH_NAMES_MAX: usize = 8;

/// Two years, which includes a default such as an expiry in one.
const NEAR_NOW_SECONDS: u64 = 2 * 366 * 86_400;
/// Maximum number of members that are added to the sample of an enum.
const MEMBERS_MAX: usize = 32;

/// Only a type that holds any text or an ID accepts this.
const TEXT: &str = r#""00000000-0000-0000-0000-000000000000""#;
const DECIMAL_TEXT: &str = r#""1.5""#;
/// The notations of chrono, jiff and time.
const TIMES: [&str; 6] = [
    r#""2000-01-01T00:00:00Z""#,
    r#""2000-01-01T00:00:00""#,
    r#""2000-01-01T00:00:00+00:00[UTC]""#,
    r#""2000-01-01 00:00:00.0 +00:00:00""#,
    r#""2000-01-01 00:00:00.0""#,
    r#""2000-01-01""#,
];
/// The values that `skip_serializing_if` usually omits, and another one for each of their types.
const SIMPLE_VALUES: [&str; 9] = ["null", "false", "true", "0", "1", "[]", "{}", r#""""#, TEXT];
/// Strings for the types that validate theirs.
const VALIDATED_TEXTS: [&str; 6] = [
    DECIMAL_TEXT,
    r#""a""#,
    r#""a@example.com""#,
    r#""https://example.com""#,
    r#""0.0.0.0""#,
    r#""00:00:00""#,
];

/// Returns a catalog entry with the columns of `T`, and without a key.
pub(super) fn describe<T: Serialize + DeserializeOwned>() -> TableInfo {
    let mut info = TableInfo::default();
    let names = field_names::<T>(&[]);
    if names.is_empty() {
        let value = describe_value::<T>(&[]);
        // The members of an object are columns, even if their names are unknown.
        let may_be_object = match value.r#type {
            ColumnType::Json => accepts::<T>(&[], "{}") || probe::<T>(&[]).type_name.is_empty(),
            other => other == ColumnType::Unknown,
        };
        if !may_be_object {
            info.types.insert(VALUE_COLUMN.to_owned(), value);
        }
        return info;
    }
    let mut aliases = Vec::new();
    let mut sample_row = BTreeMap::new();
    for &name in names {
        let sample = sample::<T>(&[name]);
        match sample.as_ref().and_then(|json| decode_at::<T>(&[name], json).ok()) {
            Some(own_name) if own_name != name => aliases.push((own_name, name)),
            _ => {
                info.columns.push(name.to_owned());
                info.types.insert(name.to_owned(), describe_value::<T>(&[name]));
                sample_row.extend(sample.map(|json| (name, json)));
            }
        }
    }
    for (own_name, alias) in aliases {
        info.types.entry(own_name).or_default().aliases.push(alias.to_owned());
    }
    if round_trip::<T>(to_object(&sample_row).as_bytes()).is_some() {
        for (name, column) in &mut info.types {
            find_default::<T>(&sample_row, name, column);
        }
    }
    info
}

/// Returns the paths of the fields below `path`, including those within lists and maps.
pub(super) fn field_paths<'a, T: DeserializeOwned>(path: &[&'a str]) -> Vec<Vec<&'a str>> {
    let mut paths = Vec::new();
    // Each path has the fields of the structs above it, which end the search in a recursive type.
    let mut pending = vec![(path.to_vec(), Vec::new())];
    while let Some((path, mut ancestors)) = pending.pop() {
        let is_container = matches!(probe::<T>(&path).kind, Kind::Other(_));
        let fields = field_names::<T>(&path);
        if !is_container || path.len() >= PATH_NAMES_MAX || ancestors.contains(&fields) {
            continue;
        }
        if fields.is_empty() {
            let element = [&path[..], &[ELEMENT]].concat();
            pending.extend(probe::<T>(&element).is_found.then_some((element, ancestors)));
            continue;
        }
        ancestors.push(fields);
        for &field in fields {
            let path = [&path[..], &[field]].concat();
            paths.push(path.clone());
            pending.push((path, ancestors.clone()));
        }
    }
    paths
}

/// Returns whether a row that lacks `path` may still have a value there, as by a default or an alias.
/// `info` describes `T`. The `ignored` defaults of a column do not count.
pub(super) fn may_supply<T: Serialize + DeserializeOwned>(
    info: &TableInfo,
    path: &[&str],
    ignored: &[&str],
) -> bool {
    let Some(column) = path.first().and_then(|name| info.types.get(*name)) else {
        // A map, or a `serde_json::Value`, adds nothing.
        return round_trip::<T>(b"{}").is_none_or(|json| json != "{}");
    };
    let is_ignored = column.default.as_deref().is_some_and(|json| ignored.contains(&json));
    !column.aliases.is_empty()
        || !(column.is_required || is_ignored)
        || (1..path.len()).any(|depth| !is_required::<T>(&path[..depth], path[depth]))
}

/// Returns whether the struct at `parent` is known to need the field `name`, under that name.
fn is_required<T: DeserializeOwned>(parent: &[&str], name: &str) -> bool {
    let mut others = BTreeMap::new();
    for &other in field_names::<T>(parent).iter().filter(|other| **other != name) {
        let path = [parent, &[other]].concat();
        let Some(json) = sample::<T>(&path) else { return false };
        // An alias of `name` completes the struct.
        others.extend(decode_at::<T>(&path, &json).ok().map(|own_name| (own_name, json)));
    }
    let error = decode_at::<T>(parent, &to_object(&others)).err();
    error.and_then(|error| name_after(&error, "missing field `")).is_some_and(|it| it == name)
        && !field_names::<T>(parent).is_empty()
}

/// Returns the fields and aliases of the struct at `path`. Any other type has none.
fn field_names<T: DeserializeOwned>(path: &[&str]) -> &'static [&'static str] {
    match probe::<T>(path).kind {
        Kind::Other(_) => member_names::<T>(path),
        _ => &[],
    }
}

/// Returns the fields of the struct, or the variants of the enum, at `path`.
fn member_names<T: DeserializeOwned>(path: &[&str]) -> &'static [&'static str] {
    match probe::<T>(&[path, &["\0"]].concat()).kind {
        Kind::Missing(names) => names,
        _ => &[],
    }
}

/// Decodes a row that has `json` at `path`, and then that field again. If `T` accepts the value, it
/// fails at the duplicate, before it can miss another field. Returns the name in that error, which is
/// the field's own, or else the error for the value.
fn decode_at<T: DeserializeOwned>(path: &[&str], json: &str) -> Result<String, String> {
    let decode = |row: &str| {
        serde_json::from_str::<T>(row).map(|_| String::new()).map_err(|error| error.to_string())
    };
    let Some(last) = path.last() else { return decode(json) };
    let opening = String::from_iter(path.iter().map(|name| format!("{{{}:", json!(name))));
    let row = format!("{opening}{json},{}:null", json!(last));
    decode(&row).or_else(|error| name_after(&error, "duplicate field `").ok_or(error))
}

/// Returns the name that follows `text` in one of serde's errors.
fn name_after(error: &str, text: &str) -> Option<String> {
    let (name, _) = error.split_once(text)?.1.split_once('`')?;
    Some(name.to_owned())
}

fn accepts<T: DeserializeOwned>(path: &[&str], json: &str) -> bool {
    decode_at::<T>(path, json).is_ok()
}

fn fixed_samples() -> impl Iterator<Item = String> {
    SIMPLE_VALUES.into_iter().chain(TIMES).chain(VALIDATED_TEXTS).map(str::to_owned)
}

/// Builds an object that the probe cannot see into, such as a tagged enum, from the errors of `decode`.
fn complete_object(decode: impl Fn(&str) -> Result<String, String>) -> Option<String> {
    let mut members = BTreeMap::<String, String>::new();
    for _ in 0..MEMBERS_MAX {
        let object = to_object(&members);
        let Err(error) = decode(&object) else { return Some(object) };
        let name = name_after(&error, "missing field `")?;
        let error_with =
            |json: &String| decode(&to_object(members.iter().chain([(&name, json)]))).err();
        // The error for an unknown variant lists the known ones.
        let variants = error_with(&TEXT.to_owned())
            .and_then(|error| name_after(error.split_once(", expected")?.1, "`"));
        let mut candidates =
            variants.map(|variant| json!(variant).to_string()).into_iter().chain(fixed_samples());
        let json = candidates
            .find(|json| error_with(json).is_none_or(|error| error.starts_with("missing field")))?;
        members.insert(name, json);
    }
    None
}

/// Returns a value that `T` accepts at `path`.
fn sample<T: DeserializeOwned>(path: &[&str]) -> Option<String> {
    if let Some(json) = fixed_samples().find(|json| accepts::<T>(path, json)) {
        return Some(json);
    }
    let candidates = match probe::<T>(path).kind {
        Kind::Tuple(parts) => {
            let part_sample = |kind: &Kind| match kind {
                Kind::Scalar(STRING) => TEXT,
                Kind::Scalar(BOOLEAN) => "true",
                _ => "1",
            };
            let parts = Vec::from_iter(parts.iter().map(|part| part_sample(&part.kind)));
            vec![format!("[{}]", parts.join(","))]
        }
        Kind::Timestamp => TIME_ARRAYS.map(|(json, _)| json.to_owned()).into(),
        Kind::Other(_) if path.len() < DEPTH_MAX => {
            let fields = field_names::<T>(path).iter().filter_map(|name| {
                let path = [path, &[name]].concat();
                let json = sample::<T>(&path)?;
                Some((decode_at::<T>(&path, &json).ok()?, json))
            });
            vec![to_object(&BTreeMap::from_iter(fields))]
        }
        Kind::Scalar(STRING) => {
            let mut candidates = Vec::new();
            for variant in member_names::<T>(path) {
                let with_data = |json: &str| to_object([(variant, json)]);
                let fields = complete_object(|json| decode_at::<T>(path, &with_data(json)));
                candidates.push(json!(variant).to_string());
                candidates.extend(fixed_samples().chain(fields).map(|json| with_data(&json)));
            }
            candidates
        }
        _ => Vec::from_iter(complete_object(|json| decode_at::<T>(path, json))),
    };
    candidates.into_iter().find(|json| accepts::<T>(path, json))
}

/// The notations of timestamps in text. A type that reads several writes the first.
const TIME_TEXTS: [(&str, Notation); 5] = [
    (TIMES[0], Notation::OffsetDateTimeText),
    (TIMES[1], Notation::DateTimeText),
    (TIMES[3], Notation::OffsetDateTimeSpaced),
    (TIMES[4], Notation::DateTimeSpaced),
    (TIMES[5], Notation::DateText),
];
/// The notations of the crate time without its feature `serde-human-readable`.
const TIME_ARRAYS: [(&str, Notation); 3] = [
    ("[2000,1]", Notation::DateArray),
    ("[2000,1,0,0,0,0]", Notation::DateTimeArray),
    ("[2000,1,0,0,0,0,0,0,0]", Notation::OffsetDateTimeArray),
];

/// Describes the value at `path`, except for its default.
fn describe_value<T: DeserializeOwned>(path: &[&str]) -> ColumnInfo {
    let accepts = |json: &str| accepts::<T>(path, json);
    let shape = probe::<T>(path);
    let is_variant_text = |variant: &&str| accepts(&json!(variant).to_string());
    let is_time_text = !accepts(TEXT) && TIMES.into_iter().any(accepts);
    let mut notation = None;
    let r#type = match &shape.kind {
        _ if shape.type_name == std::any::type_name::<crate::Blob>() => ColumnType::Bytes,
        _ if is_byte_array(shape.type_name) => {
            notation = Some(Notation::ByteArray);
            ColumnType::Bytes
        }
        Kind::Scalar(BOOLEAN) => ColumnType::Boolean,
        Kind::Scalar(INTEGER) if accepts("-1") => ColumnType::Integer,
        Kind::Scalar(INTEGER) => ColumnType::Unsigned,
        Kind::Float => ColumnType::Float,
        Kind::Decimal => {
            notation = accepts(DECIMAL_TEXT).then_some(Notation::DecimalString);
            ColumnType::Decimal
        }
        Kind::Scalar(STRING) if shape.enum_name.is_some() => {
            // A variant with data is an object.
            let is_text = member_names::<T>(path).iter().all(is_variant_text);
            if is_text { ColumnType::Text } else { ColumnType::Unknown }
        }
        Kind::Scalar(STRING) if accepts(TEXT) => {
            let is_uuid = shape.type_name == std::any::type_name::<uuid::Uuid>();
            notation = is_uuid.then_some(Notation::Uuid);
            ColumnType::Text
        }
        _ if is_time_text => {
            // A time with a zone has no notation that any time could be converted to.
            if matches!(shape.kind, Kind::Timestamp) {
                notation = TIME_TEXTS.into_iter().find(|(json, _)| accepts(json)).map(|(_, it)| it);
            } else if shape.type_name.ends_with("Date") {
                notation = Some(Notation::DateText);
            }
            ColumnType::Time
        }
        Kind::Timestamp => {
            notation = TIME_ARRAYS.into_iter().find(|(json, _)| accepts(json)).map(|(_, it)| it);
            if notation.is_some() { ColumnType::Time } else { ColumnType::Unknown }
        }
        Kind::Other(_) | Kind::Tuple(_) => ColumnType::Json,
        _ if shape.type_name == std::any::type_name::<serde_json::Value>() => ColumnType::Json,
        _ => ColumnType::Unknown,
    };
    ColumnInfo { r#type, notation, is_not_null: !accepts("null"), ..ColumnInfo::default() }
}

/// Recognizes the types that serde writes as an array of bytes.
fn is_byte_array(type_name: &str) -> bool {
    let buffers = ["bytes::bytes::Bytes", "bytes::bytes_mut::BytesMut", "alloc::vec::Vec<u8>"];
    buffers.contains(&type_name)
        || type_name.starts_with("[u8; ")
        || type_name.starts_with("serde_bytes::")
}

/// Returns whether a default may come from the clock. Such a date or number of seconds is the same twice.
pub(super) fn is_near_now(json: &str) -> bool {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let as_time = Timestamp::parse(json.trim_matches('"'))
        .and_then(Timestamp::to_unix)
        .map(|(seconds, _)| seconds);
    let as_integer = json.parse::<i64>().ok();
    let readings = [as_time, as_integer, as_integer.map(|milliseconds| milliseconds / 1000)];
    readings
        .into_iter()
        .flatten()
        .any(|seconds| seconds.unsigned_abs().abs_diff(now) <= NEAR_NOW_SECONDS)
}

/// Decodes the valid `sample_row` without the column `name`, to learn what such a row means.
fn find_default<T: Serialize + DeserializeOwned>(
    sample_row: &BTreeMap<&str, String>,
    name: &str,
    column: &mut ColumnInfo,
) {
    // Returns the JSON that `T` writes for the column, if it reads the row and writes the column.
    let rewrite = |value: Option<&str>| {
        let mut row = sample_row.clone();
        row.remove(name);
        row.extend(value.map(|json| (name, json.to_owned())));
        let written = round_trip::<T>(to_object(&row).as_bytes())?;
        let fields = Fields::parse(&written)?;
        Some(fields.get(name).map(str::to_owned))
    };
    match rewrite(None) {
        None => column.is_required = true,
        // A default such as the current time differs the second time.
        Some(Some(json)) => {
            let is_constant =
                rewrite(None).flatten().as_ref() == Some(&json) && !is_near_now(&json);
            column.default = (is_constant && json.len() <= DEFAULT_BYTES_MAX).then_some(json);
        }
        // `skip_serializing_if` omits the default, and a put refuses to omit any other value.
        Some(None) => {
            let is_omitted = |json: &&str| rewrite(Some(json)) == Some(None);
            if let [json] = Vec::from_iter(SIMPLE_VALUES.into_iter().filter(is_omitted))[..] {
                column.default = Some(json.to_owned());
            }
        }
    }
}
