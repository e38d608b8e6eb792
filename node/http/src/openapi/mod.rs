//! The OpenAPI document, which a test generates from the handlers.
//!
//! The annotations, and the types that only describe parameters, are compiled only for tests. A node
//! serves the committed `openapi.json`, and so does not depend on utoipa.
//!
//! **To add a route**, write the handler and annotate it:
//!
//! ```text
//! errors!(PutErrors: InvalidKey, BodyTooLarge, NoLeader, Overloaded, OutcomeUnknown);
//!
//! /// Put a key                       (the summary)
//! ///
//! /// Explanation for users.          (the description)
//! #[cfg_attr(test, utoipa::path(
//!     put, path = "/v1/kv/{key}", tag = "keys", operation_id = "kv_put",
//!     params(("key" = String, Path, description = "1 to 16,384 bytes of UTF-8")),
//!     responses(
//!         (status = 200, description = "Overwritten", body = PutResponse),
//!         PutErrors,
//!     ),
//! ))]
//! pub(crate) async fn put(…) -> Result<Response, Problem> { … }
//! ```
//!
//! Then add the route, its required permission and its inputs to the table in
//! [`routes`](crate::routes), and regenerate the document with
//! `HEARTH_TRANSCRIPTS=write cargo test --workspace openapi_reference`. The generator adds the parts
//! common to all routes: the `Hearth-` headers, `X-Request-Id`, the errors that any request can
//! return, HEAD for each GET, and OPTIONS. Finally, call the operation in
//! `tests/acceptance/generated_client.py`.

#[cfg(test)]
pub(crate) mod generate;

use serde_json::Value;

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
        merge(&mut document[part], added.get_mut(part).map_or_default(Value::take));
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
        #[cfg(test)]
        pub(super) struct $name;

        #[cfg(test)]
        impl utoipa::IntoResponses for $name {
            fn responses() -> std::collections::BTreeMap<
                String,
                utoipa::openapi::RefOr<utoipa::openapi::response::Response>,
            > {
                let codes = [$(hearthdb_server::request::problem::Code::$code),+];
                crate::openapi::generate::problems(&codes).responses
            }
        }
    };
}
pub(super) use errors;
