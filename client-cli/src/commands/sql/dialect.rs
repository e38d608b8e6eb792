//! SQLite's forms of PostgreSQL's common syntax and functions.

use super::tokens::{Kind, Tokens};

const CASTS: &str = "write date(x) for x::date, instant(x) for x::timestamp, CAST(x AS REAL) for \
    x::numeric, CAST(round(x) AS INTEGER) for x::int, and CAST(x AS TEXT) for x::text";
const TIME_TYPES: [&str; 5] = ["date", "time", "timestamp", "timestamptz", "interval"];

/// Functions, and their replacements.
const FUNCTIONS: [(&[&str], &str); 22] = [
    (&["now", "clock_timestamp", "transaction_timestamp"], "datetime()"),
    (&["date_trunc"], "date(x, 'start of month'), date(x), or strftime('%Y-%m-%d %H:00', x)"),
    (
        &["extract", "date_part"],
        "CAST(strftime('%Y', x) AS INTEGER), with %m, %d, %H or %w for other fields, or unixepoch(x, 'subsec')",
    ),
    (&["to_char"], "strftime('%Y-%m-%d', x), or format('%.2f', x)"),
    (&["to_timestamp"], "datetime(x, 'unixepoch')"),
    (&["to_date", "make_date"], "date(x), or format('%04d-%02d-%02d', year, month, day)"),
    (&["age"], "timediff(a, b), or unixepoch(a, 'subsec') - unixepoch(b, 'subsec') for seconds"),
    (&["greatest", "least"], "max(a, b) or min(a, b), which are NULL if either is"),
    (&["array_agg", "json_agg", "jsonb_agg"], "json_group_array(x)"),
    (&["json_build_object", "jsonb_build_object"], "json_object(…)"),
    (
        &["unnest", "any", "jsonb_array_elements", "jsonb_array_elements_text"],
        "json_each(x) in FROM, whose column is value",
    ),
    (&["array_length", "cardinality", "jsonb_array_length"], "json_array_length(x)"),
    (
        &["generate_series"],
        "WITH RECURSIVE s(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM s WHERE n < 10)",
    ),
    (&["bool_and", "every", "bool_or"], "min(x) for all, or max(x) for any"),
    (&["left", "right"], "substr(x, 1, n) or substr(x, -n)"),
    (&["position", "strpos"], "instr(text, part)"),
    (&["lpad", "rpad"], "format('%5s', x), format('%-5s', x) or format('%05d', x)"),
    (&["char_length", "character_length"], "length(x)"),
    (&["floor"], "CAST(x AS INTEGER) - (x < CAST(x AS INTEGER))"),
    (&["ceil", "ceiling"], "CAST(x AS INTEGER) + (x > CAST(x AS INTEGER))"),
    (&["trunc"], "CAST(x AS INTEGER)"),
    (&["mod"], "a % b"),
];

/// Sequences of words or symbols, and their replacements.
const PHRASES: [(&[&str], &str); 6] = [
    (&["ilike"], "LIKE, which ignores the case of ASCII letters"),
    (&["distinct", "on"], "row_number() OVER (PARTITION BY …) in a subquery"),
    (
        &["at", "time", "zone"],
        "datetime(x, '+01:00'), or datetime(x, 'localtime'). Times are in UTC",
    ),
    (&["fetch", "first"], "LIMIT"),
    (&["similar", "to"], "GLOB"),
    (&["rollup"], "UNION ALL, with one SELECT for each level"),
];

/// Returns a sentence for each of PostgreSQL's forms in a statement that SQLite has refused.
pub(super) fn hints(tokens: &Tokens) -> Vec<String> {
    let mut hints = Vec::new();
    if tokens.contains(tokens.all(), &["::"]) {
        hints.push(format!("It has no ::, so {CASTS}"));
    }
    for (names, _) in FUNCTIONS {
        let mut called = names.iter().filter(|name| tokens.arguments_of(&[name]).next().is_some());
        hints.extend(called.next().and_then(|name| replacement(name)));
    }
    for (words, replacement) in PHRASES {
        if !tokens.items_after(words, &[]).is_empty() {
            hints.push(format!("For {}, use {replacement}", words.join(" ").to_uppercase()));
        }
    }
    let is_typed_literal = |types: &[&str]| {
        let mut literals = tokens.positions_of(types).filter_map(|it| tokens.list.get(it + 1));
        literals.any(|token| token.kind == Kind::String)
    };
    if is_typed_literal(&["interval"]) {
        hints.push(
            "For INTERVAL, use datetime(x, '+1 day', 'subsec') or datetime(x, '-1 month', 'floor')"
                .to_owned(),
        );
    }
    if is_typed_literal(&["date", "timestamp", "timestamptz"]) {
        hints.push("Write a time without its type, like '2030-01-31 14:00'".to_owned());
    }
    hints
}

/// Returns a sentence with SQLite's form of one of PostgreSQL's functions.
pub(super) fn replacement(function: &str) -> Option<String> {
    let name = function.to_ascii_lowercase();
    let (_, replacement) = FUNCTIONS.iter().find(|(names, _)| names.contains(&name.as_str()))?;
    Some(format!("For {name}(), use {replacement}"))
}

/// Fails for a cast that SQLite would accept, although it has no such type.
pub(super) fn check_casts(tokens: &Tokens) -> Result<(), String> {
    for cast in tokens.arguments_of(&["cast"]) {
        let Some(type_name) = cast.rev().find(|it| tokens.is_at(*it, &["as"])).map(|it| it + 1)
        else {
            continue;
        };
        if tokens.is_at(type_name, &["numeric", "decimal"]) {
            let error = "SQLite's CAST to numeric neither rounds, nor keeps a division from dropping its \
                remainder. Use CAST(x AS REAL), decimal_div(a, b) or decimal_round(x, places)";
            return Err(error.to_owned());
        }
        if tokens.is_at(type_name, &TIME_TYPES) {
            return Err(format!(
                "SQLite has no type {}, and its CAST would give only the first number, such as the \
                 year. Use date(x), time(x) or instant(x)",
                tokens.list[type_name].text
            ));
        }
    }
    Ok(())
}
