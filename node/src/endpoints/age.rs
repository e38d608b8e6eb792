//! `/age`: age lists keyed by name. Paths and bodies are compatible with the service that Hearth
//! replaces, whose two routes also ignore unknown query parameters.
//!
//! The lists are not keys: the state machine stores an age in a few bytes, and appends it without a
//! read. These handlers therefore use the request layer instead of a [`hearth::Store`].

use std::collections::BTreeSet;
use std::fmt;
use std::ops::Bound;

use axum::body::Body;
use axum::http::header::{CONTENT_TYPE, ETAG};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use futures_util::stream;
use hearthdb_api::age::{AppendResponse, NameItem, NamePage};
use hearthdb_api::kv::PAGE_KEYS_MAX;
use hearthdb_http::endpoint::{Endpoint, erase};
use hearthdb_http::extract::Input::{EntityTags, JsonBody, WriteHeaders};
use hearthdb_http::extract::body::{
    JSON_BYTES_MAX, JsonInteger, ReceivedBody, invalid_body, receive, strip_bom,
};
use hearthdb_http::extract::consistency::read_view;
use hearthdb_http::extract::preconditions::{PreconditionResult, ReadPreconditions, etag};
use hearthdb_http::extract::write::WriteOptions;
use hearthdb_http::extract::{RequestHead, path, preconditions};
use hearthdb_http::permissions::KeySource::{Name, Prefix};
use hearthdb_http::permissions::Permission::{Keys, Only};
use hearthdb_http::permissions::authorize_update;
use hearthdb_server::connections::parameters::{Parameters, parse_digits, reject_query};
use hearthdb_server::request::caller::{Caller, Consistency};
use hearthdb_server::request::problem::{Code, Problem};
use hearthdb_state::command::op::{AGE_YEARS_MAX, Op};
use hearthdb_state::command::reply::Reply;
use hearthdb_state::state::ages::AgeList;
use hearthdb_state::state::contents::State;
use hearthdb_state::state::policy::Action;
use serde::de::{Error, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::Value;

use crate::endpoints::age_snapshot;

/// Returns the routes, with the permissions that they require and the inputs that they accept.
pub fn endpoints() -> Vec<Endpoint> {
    let endpoint = |method, path, handler, permission, inputs| Endpoint {
        method,
        path,
        handler,
        permission,
        inputs,
    };
    let (list_path, read, write) = ("/age/{*name}", Action::Read, Action::Write);
    vec![
        endpoint(Method::GET, "/ages", erase(age_snapshot::get), Keys(read, Prefix), &[]),
        endpoint(Method::GET, "/age", erase(names), Keys(read, Prefix), &[]),
        endpoint(Method::PUT, "/age", erase(append), Only(write), &[JsonBody, WriteHeaders]),
        endpoint(Method::GET, list_path, erase(list), Keys(read, Name), &[EntityTags]),
        endpoint(
            Method::DELETE,
            list_path,
            erase(delete),
            Keys(write, Name),
            &[EntityTags, WriteHeaders],
        ),
    ]
}

/// Maximum size of a chunk of a list response.
const CHUNK_BYTES: usize = 32 * 1024;
/// Room for the headers of the response to an append, including those of CORS.
const APPEND_HEADER_CAPACITY: usize = 12;

/// Encodes a list of ages as JSON, chunk by chunk. Every row repeats the name, so the response can
/// be hundreds of times larger than the list.
struct AgeRows {
    /// The name as a JSON string.
    name: String,
    list: AgeList,
    /// Number of rows encoded so far.
    position: usize,
}

impl AgeRows {
    fn row_bytes(&self) -> usize {
        self.name.len() + ",[,100]".len()
    }

    fn is_finished(&self) -> bool {
        self.position == self.list.len()
    }

    fn next_chunk(&mut self) -> String {
        let rows = (self.list.len() - self.position).min(CHUNK_BYTES / self.row_bytes());
        let mut chunk = String::with_capacity(rows * self.row_bytes() + "]".len());
        // `write!` takes several times as long per row.
        for age in self.list.iter_from(self.position).take(rows) {
            chunk.push_str(if self.position == 0 { "[[" } else { ",[" });
            chunk.push_str(&self.name);
            chunk.push(',');
            for place in [100, 10, 1] {
                if age >= place || place == 1 {
                    chunk.push(char::from(b'0' + age / place % 10));
                }
            }
            chunk.push(']');
            self.position += 1;
        }
        if self.is_finished() {
            chunk.push(']');
        }
        chunk
    }
}

/// Appends an age to the list of a name.
async fn append(caller: Caller, head: RequestHead, body: Body) -> Result<Response, Problem> {
    let ReceivedBody { bytes, reservation } =
        receive(&caller, "body", &head.headers, body, JSON_BYTES_MAX).await?;
    let (name, age) = parse_append_body(&bytes)?;
    authorize_update(&caller, "name", &name).await?;
    let op = Op::AgeAppend { name: name.clone(), age };
    let (written, headers) = WriteOptions::new(&head)?.write(&caller, &op).await?;
    drop(reservation);
    json_response(headers, &AppendResponse { name, age, revision: written.revision })
}

/// Like axum's `Json`, whose header map would be rebuilt when the standard headers are added.
fn json_response(headers: HeaderMap, body: &AppendResponse) -> Result<Response, Problem> {
    let body = serde_json::to_vec(body).map_err(|error| Problem::serialization_failed(&error))?;
    let mut response = Response::new(Body::from(body));
    let response_headers = response.headers_mut();
    response_headers.reserve(APPEND_HEADER_CAPACITY);
    response_headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response_headers.extend(headers);
    Ok(response)
}

/// Returns `[name, age]` pairs in the order they were appended, or none for an unknown name.
async fn list(
    caller: Caller,
    RequestHead { uri, headers, .. }: RequestHead,
) -> Result<Response, Problem> {
    let name = path::name(&uri)?;
    let parameters = Parameters::parse_known(&uri, &Consistency::PARAMETERS)?;
    let consistency = Consistency::from_parameters(&parameters)?;
    let conditions = ReadPreconditions::new(&headers)?;
    let (view, mut headers) = read_view(&caller, consistency, None).await?;
    let list = view.ages.get(name.as_str());
    if let Some(list) = list {
        headers.insert(ETAG, etag(list.revision()));
    }
    match conditions.evaluate(list.map(AgeList::revision)) {
        PreconditionResult::Passed => {}
        PreconditionResult::NotModified => {
            return Ok((StatusCode::NOT_MODIFIED, headers).into_response());
        }
        PreconditionResult::Failed => {
            return Err(precondition_failed(&name, list.map(AgeList::revision), headers));
        }
    }
    let json = [(CONTENT_TYPE, "application/json")];
    let Some(list) = list.cloned() else {
        return Ok((headers, json, "[]").into_response());
    };
    drop(view);
    let mut rows = AgeRows { name: Value::String(name).to_string(), list, position: 0 };
    let bytes = rows.list.len() * rows.row_bytes();
    let reservation = caller.reserve(bytes.min(CHUNK_BYTES) + rows.list.len()).await?;
    if bytes <= CHUNK_BYTES {
        return Ok((headers, json, reservation.into_body(rows.next_chunk().into())).into_response());
    }
    let chunks = stream::unfold((rows, reservation), |(mut rows, reservation)| async {
        // A fast reader must not monopolize the worker thread.
        tokio::task::yield_now().await;
        (!rows.is_finished()).then(|| (Ok::<_, !>(rows.next_chunk()), (rows, reservation)))
    });
    Ok((headers, json, Body::from_stream(chunks)).into_response())
}

/// Returns a page of the names that have ages.
async fn names(caller: Caller, uri: Uri) -> Result<Response, Problem> {
    let known = [&["prefix", "after", "limit"][..], &Consistency::PARAMETERS].concat();
    let parameters = Parameters::parse(&uri, &known)?;
    let limit = parameters.limit(100, PAGE_KEYS_MAX.into())?;
    let prefix = parameters.get("prefix").unwrap_or_default();
    let after = parameters.get("after").filter(|after| *after >= prefix);
    let start = after.map_or(Bound::Included(prefix), Bound::Excluded);
    let page = |state: &State| {
        let lists = state.ages.range::<_, str>((start, Bound::Unbounded));
        let mut lists = lists.take_while(|(name, _)| name.starts_with(prefix));
        let items = lists.by_ref().take(limit);
        let items = Vec::from_iter(
            items.map(|(name, list)| NameItem { name: name.to_string(), count: list.len() }),
        );
        let next = lists.next().and(items.last()).map(|last| last.name.clone());
        NamePage { revision: state.revision(), items, next }
    };
    // JSON takes up to six bytes for each byte of a name.
    let size_bytes = |state: &State| -> usize {
        2048 + page(state).items.iter().map(|it| 48 + 6 * it.name.len()).sum::<usize>()
    };
    let (view, headers) =
        read_view(&caller, Consistency::from_parameters(&parameters)?, None).await?;
    let (view, reservation) = caller.reserve_response(view, size_bytes).await?;
    Ok((headers, reservation.into_response(&page(&view))?).into_response())
}

/// Deletes the list of a name. Also succeeds if there is none.
async fn delete(caller: Caller, head: RequestHead) -> Result<Response, Problem> {
    let name = path::name(&head.uri)?;
    reject_query(&head.uri)?;
    let only_if = preconditions::write_preconditions(&head.headers)?;
    let op = Op::AgeDelete { name: name.clone(), only_if };
    let (written, headers) = WriteOptions::new(&head)?.write(&caller, &op).await?;
    match written.reply {
        Reply::Deleted { .. } => Ok((StatusCode::NO_CONTENT, headers).into_response()),
        Reply::PreconditionFailed { current } => Err(precondition_failed(&name, current, headers)),
        _ => Err(Problem::unexpected_response()),
    }
}

fn precondition_failed(name: &str, current: Option<u64>, mut headers: HeaderMap) -> Problem {
    let detail = match current {
        Some(revision) => {
            headers.insert(ETAG, etag(revision));
            format!("name: the list for {name:?} has revision {revision}")
        }
        None => format!("name: no list exists for {name:?}"),
    };
    Problem::new(Code::PreconditionFailed, detail).with_headers(headers)
}

/// The known fields of an append's body. Any duplicate field name is rejected because it is
/// ambiguous.
#[derive(Default)]
struct AppendFields {
    name: Option<Value>,
    age: Option<Value>,
}

impl<'de> Deserialize<'de> for AppendFields {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self::default())
    }
}

impl<'de> Visitor<'de> for AppendFields {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON object with name and age")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        let mut ignored = BTreeSet::new();
        while let Some((field, value)) = map.next_entry::<String, Value>()? {
            let is_duplicate = match field.as_str() {
                "name" => self.name.replace(value).is_some(),
                "age" => self.age.replace(value).is_some(),
                _ => !ignored.insert(field.clone()),
            };
            if is_duplicate {
                return Err(A::Error::custom(format_args!("duplicate field `{field}`")));
            }
        }
        Ok(self)
    }
}

/// Parses the name and age from a request body. For backward compatibility, the age may be a string
/// of digits.
fn parse_append_body(body: &[u8]) -> Result<(String, u8), Problem> {
    let fields: AppendFields = serde_json::from_slice(strip_bom(body)?).map_err(|error| {
        invalid_body(if error.is_data() {
            format!("body: {error}")
        } else {
            format!("body: invalid JSON: {error}")
        })
    })?;
    let name = match fields.name {
        Some(Value::String(name)) => path::validate_name("name", name)?,
        Some(_) => return Err(Problem::new(Code::InvalidName, "name: must be a string")),
        None => return Err(Problem::new(Code::InvalidName, "name: missing")),
    };
    let age = match fields.age {
        Some(Value::Number(number)) => JsonInteger::try_from(number).ok().map(|integer| integer.0),
        Some(Value::String(digits)) => parse_digits(&digits),
        Some(_) => None,
        None => return Err(Problem::new(Code::InvalidAge, "age: missing")),
    };
    match age.filter(|age| *age <= AGE_YEARS_MAX) {
        Some(age) => Ok((name, age)),
        None => Err(Problem::new(
            Code::InvalidAge,
            format!("age: must be an integer from 0 to {AGE_YEARS_MAX}"),
        )),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    #[test]
    fn encodes_every_age_across_chunks() {
        let ages = Vec::from_iter((0..=AGE_YEARS_MAX).cycle().take(10_000));
        let mut list = AgeList::empty(1);
        list.extend(&ages, 1);
        let mut rows = AgeRows { name: json!("Ada").to_string(), list, position: 0 };
        let chunks = std::iter::from_fn(|| (!rows.is_finished()).then(|| rows.next_chunk()));
        let expected = Value::from_iter(ages.iter().map(|age| json!(["Ada", age])));
        assert_eq!(String::from_iter(chunks), expected.to_string());
    }

    #[test]
    fn rejects_duplicate_fields_even_if_they_are_null_or_ignored() {
        let cases = [
            (r#"{"name":null,"name":"a","age":1}"#, "name"),
            (r#"{"name":"a","age":1,"age":1}"#, "age"),
            (r#"{"x":1,"name":"a","age":1,"x":2}"#, "x"),
        ];
        for (body, field) in cases {
            let problem = parse_append_body(body.as_bytes()).unwrap_err();
            assert!(problem.detail().contains(&format!("duplicate field `{field}`")), "{body}");
        }
    }

    proptest! {
        /// JSON-like input never causes a panic, and any accepted value is within the limits.
        #[test]
        fn handles_arbitrary_json(
            body in "[\\[{]?(\"(name|age|x)\"[:,]|[-0-9.e]{1,25}|\
                \"[^\"]{0,9}\"|null|[\\[\\]{},:]){0,12}"
        ) {
            if let Ok((name, age)) = parse_append_body(body.as_bytes()) {
                prop_assert!((1..=256).contains(&name.len()) && age <= AGE_YEARS_MAX);
            }
        }

        /// Every valid name and age is parsed unchanged.
        #[test]
        fn valid_input_round_trips(name in "\\PC{1,64}", age in 0..=AGE_YEARS_MAX, as_text: bool) {
            let given = if as_text { json!(age.to_string()) } else { json!(age) };
            let body = json!({"name": name, "age": given}).to_string();
            prop_assert_eq!(parse_append_body(body.as_bytes()).unwrap(), (name, age));
        }
    }
}
