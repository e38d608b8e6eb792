//! `hearth table find`

use hearth_client::client::Client;
use hearth_client::indexes::IndexState;
use hearth_client::tables::{RowQuery, TableIndex, TableSummary};
use hearthdb_model::index::{Cast, Field};

use super::describe_indexes;
use super::list::RangeArgs;
use crate::data::tables::require_table;
use crate::support::arguments::ConsistencyArgs;
use crate::support::failure::Failure;
use crate::support::output::Output;

/// Prints the rows that have these values, in the order of an index.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
        hearth table find users email=ann@example.com\n  \
        hearth table find payments customer_id=15 --reverse --limit 10\n  \
        hearth table find payments customer_id=15 amount --start 5 --end 10\n\n\
        The fields must be the first ones of an index. 15, true and null are JSON, unless the field \
        holds only strings. An index lacks the rows whose first field is null, and has no history: \
        each 1,000 rows are read at their own revision. For any other query, use `hearth sql`.\n\n\
        With -o json, one line per row.")]
pub struct Find {
    /// Name or prefix of the table
    table: String,
    /// FIELD=VALUE. A last FIELD without a value is the one to sort by, and to bound with --start
    /// and --end
    #[arg(required = true, value_name = "FIELD=VALUE")]
    conditions: Vec<String>,
    #[command(flatten)]
    range: RangeArgs,
    #[command(flatten)]
    read_args: ConsistencyArgs,
}

/// The fields with their values, and the field to sort by.
struct Conditions<'a> {
    equal: Vec<(&'a str, &'a str)>,
    order: Option<&'a str>,
}

impl Find {
    /// Chooses an index, and prints the rows.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let conditions = Conditions::parse(&self.conditions)?;
        if conditions.order.is_none() && (self.range.start.is_some() || self.range.end.is_some()) {
            let reason = "--start and --end need their field. Name it last, without a value";
            return Err(Failure::Usage(reason.to_owned()));
        }
        let consistency = self.read_args.consistency();
        let tables = client.tables(consistency).await?;
        let table = require_table(&tables, &self.table)?;
        let (index, equal) = conditions.choose_index(table)?;
        output.note(&format!("using the index {}", index.name));
        for name in index.fields.iter().map(|field| Field::new(field).path) {
            let is_stored = table.columns.iter().any(|column| column == name);
            if !is_stored && table.key.iter().any(|column| column.name == name) {
                output.note(&format!(
                    "{name} is a part of the key, so the index finds it only in rows that repeat it. \
                     Import the table again, or use `hearth sql`"
                ));
            }
        }
        let index = Some(index.name.clone());
        let query = RowQuery { index, equal, consistency, ..RowQuery::default() };
        self.range.print(client, table, query, output).await
    }
}

impl<'a> Conditions<'a> {
    fn parse(arguments: &'a [String]) -> Result<Self, Failure> {
        let mut conditions = Self { equal: Vec::new(), order: None };
        for argument in arguments {
            match argument.split_once('=') {
                _ if conditions.order.is_some() => {
                    let reason = "only the last field may lack a value. Write FIELD=VALUE";
                    return Err(Failure::Usage(reason.to_owned()));
                }
                Some(condition) => conditions.equal.push(condition),
                None => conditions.order = Some(argument),
            }
        }
        Ok(conditions)
    }

    /// Returns the index, and the values in the order of its fields.
    fn choose_index<'t>(
        &self,
        table: &'t TableSummary,
    ) -> Result<(&'t TableIndex, Vec<String>), Failure> {
        let usable = table.indexes.iter().filter_map(|it| Some((it, self.values_for(it)?)));
        let used_fields = self.equal.len() + usize::from(self.order.is_some());
        // Prefer a ready index, then one that does not compare timestamps and decimals as text, and
        // then the shortest.
        let best = usable.min_by_key(|(index, _)| {
            let casts = index.fields.iter().take(used_fields).map(|field| Field::new(field).cast);
            let uncast = casts.filter(|cast| !matches!(cast, Some(Cast::Time | Cast::Number)));
            (index.state != IndexState::Ready, uncast.count(), index.fields.len())
        });
        best.ok_or_else(|| {
            let fields = Vec::from_iter(self.equal.iter().map(|it| it.0).chain(self.order));
            let indexes = describe_indexes(table);
            Failure::Failed(format!(
                "no index of {} begins with ({}); it has {}. Use `hearth sql`, `hearth index create` \
                 or, for the primary key, `hearth table get`",
                table.name,
                fields.join(", "),
                if indexes.is_empty() { "none" } else { &indexes }
            ))
        })
    }

    /// Returns `None` unless `index` begins with the fields that have values, in any order, followed by
    /// the one to sort by.
    fn values_for(&self, index: &TableIndex) -> Option<Vec<String>> {
        let is_named = |field: &str, name: &str| field == name || Field::new(field).path == name;
        let (leading, rest) = index.fields.split_at_checked(self.equal.len())?;
        if let Some(name) = self.order
            && !is_named(rest.first()?, name)
        {
            return None;
        }
        let mut unused = self.equal.clone();
        let values = leading.iter().map(|field| {
            let position = unused.iter().position(|(name, _)| is_named(field, name))?;
            Some(unused.remove(position).1.to_owned())
        });
        values.collect()
    }
}
