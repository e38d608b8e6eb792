//! Filters a page of rows by one column. The page bounds the work, so its result may be empty.

use std::cmp::Ordering;

use hearthdb_api::columns::{ColumnInfo, ColumnType};
use hearthdb_api::tables::TableSummary;
use hearthdb_server::connections::parameters::{Parameters, invalid_parameter};
use hearthdb_server::request::problem::Problem;
use hearthdb_store::schema::{Fields, PlainPart, compare_to_text};

use super::rows::Item;

#[derive(Clone, Copy)]
pub(super) enum Operator {
    Compare(fn(Ordering) -> bool),
    /// Ignores case.
    Contains,
    IsNull,
    IsNotNull,
}

const OPERATORS: [(&str, Operator); 9] = [
    ("eq", Operator::Compare(Ordering::is_eq)),
    ("ne", Operator::Compare(Ordering::is_ne)),
    ("lt", Operator::Compare(Ordering::is_lt)),
    ("le", Operator::Compare(Ordering::is_le)),
    ("gt", Operator::Compare(Ordering::is_gt)),
    ("ge", Operator::Compare(Ordering::is_ge)),
    ("contains", Operator::Contains),
    ("null", Operator::IsNull),
    ("not_null", Operator::IsNotNull),
];

impl Operator {
    /// Reads the parameter `operator`.
    pub(super) fn parse(params: &Parameters) -> Result<Self, Problem> {
        let name = params.get("operator").unwrap_or("eq");
        OPERATORS.into_iter().find(|(it, _)| *it == name).map(|(_, it)| it).ok_or_else(|| {
            let names = OPERATORS.map(|(name, _)| name).join(", ");
            invalid_parameter(format!("operator: unknown. Use one of {names}"))
        })
    }
}

/// A condition on a field, or on a part of the key.
pub(super) struct ColumnFilter<'a> {
    name: &'a str,
    /// The position in the key, if the column is a part of it.
    part: Option<usize>,
    info: ColumnInfo,
    operator: Operator,
    value: &'a str,
}

impl<'a> ColumnFilter<'a> {
    /// Reads the parameters `column` and `value`.
    pub(super) fn parse(
        params: &'a Parameters,
        operator: Operator,
        table: &'a TableSummary,
    ) -> Result<Option<Self>, Problem> {
        let value = params.get("value");
        let Some(name) = params.get("column") else {
            let error =
                || invalid_parameter("column: missing. Add it, or remove operator and value");
            return params.get("operator").or(value).map_or(Ok(None), |_| Err(error()));
        };
        if value.is_some() == matches!(operator, Operator::IsNull | Operator::IsNotNull) {
            return Err(invalid_parameter(
                "value: pass one, unless the operator is null or not_null",
            ));
        }
        let value = value.unwrap_or_default();
        let part = table.key.iter().position(|part| part.name == name);
        let (name, info) = match (part, table.column(name)) {
            (Some(part), _) => (name, table.key[part].column_type.into()),
            (None, Some((name, info))) => (name, info.clone()),
            (None, None) => (name, ColumnInfo::default()),
        };
        let json = match info.r#type {
            ColumnType::Boolean => "true".to_owned(),
            _ => serde_json::Value::from(value).to_string(),
        };
        if matches!(operator, Operator::Compare(_))
            && compare_to_text(info.r#type, &json, value).is_none()
        {
            let r#type = info.r#type;
            return Err(invalid_parameter(format!(
                "value: {value:?} is not of the type {type}, which the column has. Correct it"
            )));
        }
        Ok(Some(Self { name, part, info, operator, value }))
    }

    /// As in SQL, null satisfies no comparison. A row without the column has its default.
    pub(super) fn matches(&self, item: &Item<'_>) -> bool {
        let part_json;
        let json = match self.part {
            Some(part) => {
                let part = item.primary_key.as_ref().and_then(|parts| parts.get(part));
                part_json = part.map(PlainPart::to_json);
                part_json.as_deref()
            }
            None => {
                let fields = item.row.and_then(|row| Fields::parse(row.get()));
                let stored = fields.and_then(|fields| fields.column(self.name, &self.info));
                stored.or(self.info.default.as_deref())
            }
        };
        let Some(json) = json.filter(|json| *json != "null") else {
            return matches!(self.operator, Operator::IsNull);
        };
        match self.operator {
            Operator::Compare(holds) => {
                compare_to_text(self.info.r#type, json, self.value).is_some_and(holds)
            }
            Operator::Contains => {
                let text = serde_json::from_str::<String>(json).unwrap_or_else(|_| json.to_owned());
                text.to_lowercase().contains(&self.value.to_lowercase())
            }
            Operator::IsNull => false,
            Operator::IsNotNull => true,
        }
    }
}
