//! The OpenAPI document, which a test generates from the handlers.
//!
//! Nothing else calls the code that the annotations expand to, so `hearthd` does not contain it. It
//! serves the committed `openapi.json` instead.
//!
//! **To add a route**, write the handler and annotate it:
//!
//! ```text
//! errors!(PutErrors: InvalidKey, BodyTooLarge, NoLeader, Overloaded, OutcomeUnknown);
//!
//! /// Put a key                       (the summary)
//! ///
//! /// Explanation for users.          (the description)
//! #[utoipa::path(
//!     put, path = "/v1/kv/{key}", tag = "keys", operation_id = "kv_put",
//!     params(("key" = String, Path, description = "1 to 16,384 bytes of UTF-8")),
//!     responses(
//!         (status = 200, description = "Overwritten", body = PutResponse),
//!         PutErrors,
//!     ),
//! )]
//! pub(crate) async fn put(…) -> Result<Response, Problem> { … }
//! ```
//!
//! Then add the route, its required permission and its inputs to the table in
//! [`routes`](crate::routes), and regenerate the document with
//! `HEARTH_TRANSCRIPTS=write cargo test --workspace openapi_reference`. The generator adds the parts
//! common to all routes: the `Hearth-` headers, `X-Request-Id`, the errors that any request can
//! return, HEAD for each GET, and OPTIONS. Finally, call the operation in
//! `cluster/acceptance/generated_client.py`.

#[cfg(test)]
mod generate;

use hearth_api::headers::PROBLEM_JSON;
use hearth_node::request::problem::Code;
use serde_json::Value;
use utoipa::openapi::header::Header;
use utoipa::openapi::response::ResponseBuilder;
use utoipa::openapi::schema::{ObjectBuilder, Schema, Type};
use utoipa::openapi::{ContentBuilder, Ref, RefOr, ResponsesBuilder};

/// The document of Hearth's own routes, on a node that authenticates clients.
const DOCUMENT: &str = include_str!("../../openapi.json");

/// Returns the document with the tags, paths and components of the `application`'s. Unless
/// `requires_credentials`, it has no security requirements.
pub(crate) fn document(
    application: Option<&str>,
    requires_credentials: bool,
) -> serde_json::Result<Vec<u8>> {
    let mut document: Value = serde_json::from_str(DOCUMENT)?;
    let mut added: Value = serde_json::from_str(application.unwrap_or("{}"))?;
    for part in ["tags", "paths", "components"] {
        merge(&mut document[part], added.get_mut(part).map(Value::take).unwrap_or_default());
    }
    if !requires_credentials {
        document["components"].as_object_mut().and_then(|it| it.remove("securitySchemes"));
        for operation in children(&mut document["paths"]).flat_map(children) {
            operation.as_object_mut().and_then(|it| it.remove("security"));
        }
    }
    serde_json::to_vec(&document)
}

/// Adds what `target` lacks. The items of an array come first.
fn merge(target: &mut Value, added: Value) {
    match (target, added) {
        (Value::Object(target), Value::Object(added)) => {
            for (name, value) in added {
                merge(target.entry(name).or_insert(Value::Null), value);
            }
        }
        (Value::Array(target), Value::Array(added)) => drop(target.splice(..0, added)),
        (target @ Value::Null, added) => *target = added,
        _ => {}
    }
}

fn children(object: &mut Value) -> impl Iterator<Item = &mut Value> {
    object.as_object_mut().into_iter().flat_map(|object| object.values_mut())
}

/// Declares a handler's error responses, for use in `responses(…)`:
/// `errors!(GetErrors: KeyNotFound, NoLeader)`.
macro_rules! errors {
    ($name:ident: $($code:ident),+ $(,)?) => {
        #[allow(dead_code, reason = "only the test that generates the document uses it")]
        pub(super) struct $name;

        impl utoipa::IntoResponses for $name {
            fn responses() -> std::collections::BTreeMap<
                String,
                utoipa::openapi::RefOr<utoipa::openapi::response::Response>,
            > {
                let codes = [$(hearth_node::request::problem::Code::$code),+];
                crate::openapi::problems(&codes).responses
            }
        }
    };
}
pub(super) use errors;

/// Returns the error responses for `codes`, one per status.
#[allow(dead_code, reason = "only the test that generates the document uses it")]
pub(super) fn problems(codes: &[Code]) -> utoipa::openapi::Responses {
    let mut statuses: Vec<_> = codes.iter().map(|code| code.status()).collect();
    statuses.sort_unstable();
    statuses.dedup();
    let mut responses = ResponsesBuilder::new();
    for status in statuses {
        let descriptions = codes.iter().filter(|code| code.status() == status);
        let descriptions: Vec<_> =
            descriptions.map(|code| format!("`{}`: {}", code.as_str(), code.title())).collect();
        let content = ContentBuilder::new().schema(Some(Ref::from_schema_name("Problem"))).build();
        let mut response = ResponseBuilder::new()
            .description(descriptions.join("; "))
            .content(PROBLEM_JSON, content);
        if [Code::Overloaded.status(), Code::NoLeader.status()].contains(&status) {
            let seconds = ObjectBuilder::new().schema_type(Type::Integer).minimum(Some(1));
            response =
                response.header("retry-after", header(seconds, "Seconds to wait before retrying"));
        }
        responses = responses.response(status.as_str(), response);
    }
    responses.build()
}

fn header(schema: impl Into<RefOr<Schema>>, description: &str) -> Header {
    let mut header = Header::new(schema);
    header.description = Some(description.to_owned());
    header
}
