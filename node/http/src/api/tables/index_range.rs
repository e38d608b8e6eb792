//! Converts plain values to a range of an index.
//!
//! A query parameter has no type, and an index tells 15 from "15". The index itself settles that: it
//! is sorted by type, so one seek shows whether a field holds integers.

use hearthdb_model::index::{Field, IndexDefinition, PartType};
use hearthdb_server::connections::parameters::invalid_parameter;
use hearthdb_server::request::problem::{Code, Problem};
use hearthdb_state::command::key::{Key, KeyRange};
use hearthdb_state::mvcc::range::RangeRequest;
use hearthdb_state::state::contents::State;
use serde_json::Value;
use serde_json::value::RawValue;

/// The values of the leading fields, and the bounds of the next one.
pub(super) struct Filter<'a> {
    pub(super) equal: Vec<&'a str>,
    pub(super) start: Option<&'a str>,
    pub(super) end: Option<&'a str>,
}

/// Returns the index of the table `prefix` that has this name or these fields.
pub(super) fn find_index(
    state: &State,
    prefix: &str,
    wanted: &str,
) -> Result<IndexDefinition, Problem> {
    let indexes = state.indexes.all_serving().map(|index| &index.definition);
    let indexes = Vec::from_iter(indexes.filter(|index| index.prefix() == prefix));
    let found = indexes.iter().filter(|it| it.name() == wanted || it.fields_text() == wanted);
    // A unique index may be replacing one with the same fields.
    let is_ready = |name| state.index_range(name, &first_in(KeyRange::prefix(""))).is_some();
    found
        .max_by_key(|index| is_ready(index.internal_name()))
        .map(|index| (*index).clone())
        .ok_or_else(|| {
            let fields = Vec::from_iter(indexes.iter().map(|index| index.fields_text()));
            let detail = format!("index: {prefix} has no index {wanted:?}. It has {fields:?}");
            Problem::new(Code::NotFound, detail)
        })
}

/// Returns the positions that `filter` selects.
pub(super) fn index_range(
    state: &State,
    index: &IndexDefinition,
    filter: &Filter<'_>,
) -> Result<KeyRange, Problem> {
    let mut fields = index.fields();
    let mut next_field = || {
        fields.next().ok_or_else(|| {
            invalid_parameter(format!(
                "there are more values than the index {index} has fields. Remove equal, start or end"
            ))
        })
    };
    let mut term = String::new();
    for value in &filter.equal {
        term = extend_term(state, index, &term, next_field()?, value)?;
    }
    let selected = KeyRange::prefix(&*term);
    if filter.start.or(filter.end).is_none() {
        return Ok(selected);
    }
    let field = next_field()?;
    let bound = |value| extend_term(state, index, &term, field, value);
    // As in SQL, null is not less than anything.
    let after_null = format!("{term}{}", PartType::Boolean.first_characters().start);
    let start = filter.start.map(bound).transpose()?.unwrap_or(after_null);
    let end = filter.end.map(bound).transpose()?;
    Ok(selected.intersect(&KeyRange { start: start.into(), end: end.map(Key::from) }))
}

/// Returns `term`, followed by the part for the plain `value` of its next `field`.
fn extend_term(
    state: &State,
    index: &IndexDefinition,
    term: &str,
    field: Field<'_>,
    value: &str,
) -> Result<String, Problem> {
    let holds = |part_type: PartType| {
        let characters = part_type.first_characters();
        let [start, end] = [characters.start, characters.end].map(|it| format!("{term}{it}"));
        let range = KeyRange { start: start.into(), end: Some(end.into()) };
        let page = state.index_range(index.internal_name(), &first_in(range));
        page.is_some_and(|page| !page.records.is_empty())
    };
    let invalid = |reason: &str| invalid_parameter(format!("{} = {value:?}: {reason}", field.path));
    if value == "null" && term.is_empty() {
        return Err(invalid(
            "an index lacks the rows whose first field is null. Use `hearth sql` or, for the string, \
             write \"null\" with its quotes",
        ));
    }
    let json = to_json(value, field, holds).map_err(invalid)?;
    let mut term = term.to_owned();
    field.append_part(&mut term, json.as_bytes()).map_err(|error| invalid(&error.to_string()))?;
    Ok(term)
}

/// Returns the JSON that `value` stands for in a field that `holds` certain types.
fn to_json(
    value: &str,
    field: Field<'_>,
    holds: impl Fn(PartType) -> bool,
) -> Result<String, &'static str> {
    let is_json = serde_json::from_str::<&RawValue>(value).is_ok_and(|json| json.get() == value);
    let has_no_cast = field.cast.is_none();
    let is_literal = match value.as_bytes().first().filter(|_| is_json) {
        Some(b'"' | b'n') => true,
        Some(b't' | b'f') => has_no_cast && holds(PartType::Boolean),
        Some(b'-' | b'0'..=b'9') => has_no_cast && holds(PartType::Integer),
        _ => false,
    };
    if is_literal {
        return Ok(value.to_owned());
    }
    // Every cast accepts a string.
    if has_no_cast && !holds(PartType::Text) {
        if holds(PartType::Integer) {
            return Err("the field holds only integers");
        }
        if holds(PartType::Boolean) {
            return Err("the field holds only true and false");
        }
    }
    Ok(Value::from(value).to_string())
}

fn first_in(range: KeyRange) -> RangeRequest {
    RangeRequest { limit: 1, ..RangeRequest::new(range) }
}
