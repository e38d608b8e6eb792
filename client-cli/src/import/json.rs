//! Reads the objects of JSON lines, or of a JSON array. Either may be pretty-printed.

use serde::Deserialize;
use serde_json::Deserializer;
use serde_json::value::RawValue;

use super::input::Input;
use super::report::Place;

/// Returns whether `text` begins with an object, or an array of them. A title may begin with `[` too.
pub(crate) fn is_json(text: &str) -> bool {
    let text = text.trim_ascii_start();
    let in_array = text.strip_prefix('[').map(str::trim_ascii_start);
    text.starts_with('{') || in_array.is_some_and(|rest| rest.starts_with(['{', ']']))
}

/// Passes the JSON of each object to `visit`, and reports its errors. Fails if an array is malformed.
pub(crate) fn read_objects(
    input: &mut Input,
    mut visit: impl FnMut(Place, &str) -> Result<(), String>,
) -> Result<(), String> {
    if peek(input)? == Some('[') {
        return read_array(input, visit);
    }
    while peek(input)?.is_some() {
        let place = Place::Line(input.line());
        if let Err(reason) = read_value(input, place, &mut visit)? {
            input.report.check(place, Err(reason));
            skip_line(input)?;
        }
    }
    Ok(())
}

/// Returns the reason of a parser's error, without its position.
pub(crate) fn describe_error(error: &serde_json::Error) -> String {
    let position = format!(" at line {} column {}", error.line(), error.column());
    error.to_string().trim_suffix(&position).to_owned()
}

fn read_array(
    input: &mut Input,
    mut visit: impl FnMut(Place, &str) -> Result<(), String>,
) -> Result<(), String> {
    input.advance(1);
    let mut elements = 0;
    while peek(input)? != Some(']') {
        if elements > 0 {
            match peek(input)? {
                Some(',') => input.advance(1),
                Some(_) => return Err(format!("line {}: a comma is missing", input.line())),
                None => return Err("the array has no `]`. Export it again".to_owned()),
            }
            peek(input)?;
        }
        elements += 1;
        let (place, line) = (Place::Element(elements), input.line());
        read_value(input, place, &mut visit)?
            .map_err(|reason| format!("{place}, on line {line}: {reason}"))?;
    }
    input.advance(1);
    match peek(input)? {
        Some(_) => Err(format!("line {}: text follows the array. Remove it", input.line())),
        None => Ok(()),
    }
}

/// Parses and visits the next value. The inner error is one of syntax, and has consumed nothing.
fn read_value(
    input: &mut Input,
    place: Place,
    visit: &mut impl FnMut(Place, &str) -> Result<(), String>,
) -> Result<Result<(), String>, String> {
    loop {
        let rest = input.rest();
        let error =
            match <&RawValue>::deserialize(&mut Deserializer::from_str(rest)).map(RawValue::get) {
                Ok(json) => {
                    let outcome = match json.starts_with('{') {
                        true => visit(place, json),
                        false => Err("the row is not a JSON object".to_owned()),
                    };
                    let bytes = json.len();
                    input.advance(bytes);
                    input.report.check(place, outcome);
                    return Ok(Ok(()));
                }
                Err(error) => error,
            };
        // A number that ends after its point is a syntax error, even at the end of the window.
        let mut lines = rest.split('\n').skip(error.line().saturating_sub(1));
        let line = lines.next().unwrap_or_default();
        let is_cut = error.column() >= line.len() && lines.next().is_none();
        let unparsed = line.get(error.column().saturating_sub(1)..).unwrap_or_default();
        let is_not_finite = ["NaN", "Infinity"].iter().any(|word| unparsed.starts_with(word));
        match (is_cut, input.is_at_end()) {
            (true, false) => input.extend()?,
            _ if is_not_finite => {
                return Ok(Err("JSON has no NaN or Infinity. Write null, or a string".to_owned()));
            }
            _ if error.is_eof() => {
                return Ok(Err("the JSON is truncated. Export it again".to_owned()));
            }
            _ => return Ok(Err(format!("the JSON is invalid: {}", describe_error(&error)))),
        }
    }
}

/// Skips whitespace, and returns the next character.
fn peek(input: &mut Input) -> Result<Option<char>, String> {
    loop {
        let rest = input.rest();
        input.advance(rest.len() - rest.trim_ascii_start().len());
        if !input.rest().is_empty() || input.is_at_end() {
            return Ok(input.rest().chars().next());
        }
        input.extend()?;
    }
}

fn skip_line(input: &mut Input) -> Result<(), String> {
    loop {
        let end = input.rest().find('\n');
        input.advance(end.unwrap_or(input.rest().len()));
        if end.is_some() || input.is_at_end() {
            return Ok(());
        }
        input.extend()?;
    }
}
