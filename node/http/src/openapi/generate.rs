//! Generates the OpenAPI document, and compares it with the committed file.

use std::collections::BTreeSet;

use axum::http::Method;
use hearthdb_api::headers::PROBLEM_JSON;
use hearthdb_server::request::problem::{self, Code};
use hearthdb_state::state::policy::Action;
use serde_json::Value;
use utoipa::OpenApi;
use utoipa::openapi::header::Header;
use utoipa::openapi::path::{Operation, Parameter, ParameterBuilder, ParameterIn};
use utoipa::openapi::response::ResponseBuilder;
use utoipa::openapi::schema::{AdditionalProperties, ObjectBuilder, Schema, Type};
use utoipa::openapi::security::{Http, HttpAuthScheme, SecurityRequirement, SecurityScheme};
use utoipa::openapi::{ContentBuilder, Ref, RefOr, Required, ResponsesBuilder};

use crate::endpoint::Endpoint;
use crate::routes;

/// Name of the security scheme in the document.
const SECURITY_SCHEME: &str = "token";
/// Tags of operations whose responses reflect stored data.
const DATA_TAGS: [&str; 4] = ["keys", "tables", "sessions", "locks"];
/// Errors that any request can return, regardless of its path.
const COMMON_ERRORS: [Code; 6] = [
    Code::InvalidRequest,
    Code::InvalidHeader,
    Code::UriTooLong,
    Code::HeadersTooLarge,
    Code::UnknownTransferCoding,
    Code::UnknownHost,
];

/// Names and descriptions of the headers in every response.
const COMMON_HEADERS: [(&str, &str); 4] = [
    (
        "cache-control",
        "`no-cache` if the response can be revalidated with its ETag, otherwise `no-store`",
    ),
    ("hearth-cluster-id", "The ID of the cluster; absent while the node is starting"),
    ("hearth-node", "The node that served the request"),
    ("hearth-request-id", "Identifies this request in the logs"),
];

#[derive(OpenApi)]
#[openapi(
    info(
        title = "Hearth",
        description = "A replicated key-value store with compute endpoints. Any node can serve \
            any request. Every error is a problem details object (RFC 9457): `code` identifies \
            the error, `outcome` indicates whether the request was applied, and `retryable` is \
            true if resending the identical request is safe and may succeed. Without a problem \
            details object, resend only reads and requests with an `Idempotency-Key`.",
        license(name = "Apache-2.0", identifier = "Apache-2.0"),
    ),
    tags(
        (name = "keys", description = "Binary values stored under UTF-8 keys"),
        (name = "tables", description = "The rows of declared tables, by plain keys and indexed values"),
        (name = "indexes", description = "Unique and secondary indexes on the fields of JSON values"),
        (
            name = "sessions",
            description = "Client liveness. When a session ends, its keys are deleted and its \
                locks are released"
        ),
        (name = "locks", description = "Locks, semaphores and elections, with fencing tokens"),
        (name = "cluster", description = "Cluster membership"),
        (
            name = "health",
            description = "Health checks and metrics for supervisors, load balancers and Prometheus"
        ),
        (name = "documentation", description = "API documentation"),
    ),
    components(schemas(
        problem::ProblemDetails<'static>, problem::Code, problem::Outcome,
    )),
)]
struct Document;

/// Returns the error responses for `codes`, one per status.
pub(crate) fn problems(codes: &[Code]) -> utoipa::openapi::Responses {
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

fn render_json() -> String {
    let mut document = Document::openapi();
    let components = document.components.get_or_insert_default();
    let bearer = Http::builder().scheme(HttpAuthScheme::Bearer).bearer_format("hearth_ID_SECRET");
    components.add_security_scheme(SECURITY_SCHEME, SecurityScheme::Http(bearer.build()));
    for endpoint in routes::all() {
        let path = &endpoint.documented_path();
        let Endpoint { ref method, permission, annotation: (schemas, paths, _), .. } = endpoint;
        let operation = paths.paths.get(path).and_then(|item| match *method {
            Method::GET => item.get.clone(),
            Method::PUT => item.put.clone(),
            Method::POST => item.post.clone(),
            _ => item.delete.clone(),
        });
        let Some(mut operation) = operation else {
            panic!("the handler of {method} {path} is annotated with another method or path");
        };
        components.schemas.extend(schemas);
        let action = permission.action();
        if action != Action::Public {
            // A node may have to learn the policy first.
            merge_responses(&mut operation, problems(&[Code::NoLeader]));
            merge_responses(
                &mut operation,
                problems(&[Code::Unauthenticated, Code::Forbidden, Code::TooManyAttempts]),
            );
            operation.security =
                Some(vec![SecurityRequirement::new(SECURITY_SCHEME, [action.roles()[0]])]);
        }
        if !method.is_safe() {
            merge_responses(&mut operation, problems(&[Code::ForeignOrigin]));
        }
        add_common_parts(&mut operation);
        let item = document.paths.paths.entry(path.clone()).or_default();
        match *method {
            Method::GET => {
                (item.head, item.get) = (Some(head_operation(&operation)), Some(operation))
            }
            Method::PUT => item.put = Some(operation),
            Method::POST => item.post = Some(operation),
            _ => item.delete = Some(operation),
        }
    }
    document
        .components
        .iter_mut()
        .flat_map(|components| components.schemas.values_mut())
        .for_each(deny_additional_properties);
    for (path, item) in &mut document.paths.paths {
        item.options = Some(options_operation(path));
    }
    // One line for each operation and schema keeps the diffs readable.
    let json = document.to_json().unwrap();
    let names = document.components.iter().flat_map(|components| components.schemas.keys());
    let methods = ["get", "put", "post", "delete", "options", "head"];
    let json = names.map(String::as_str).chain(methods).fold(json, |json, name| {
        json.replace(&format!(",\"{name}\":{{"), &format!(",\n\"{name}\":{{"))
    });
    json.replace(",\"/", ",\n\"/") + "\n"
}

/// Sets `additionalProperties: false` on each variant of an enum. utoipa does this only for
/// structs, but every request enum here rejects unknown fields.
fn deny_additional_properties(schema: &mut RefOr<Schema>) {
    let RefOr::T(Schema::OneOf(variants)) = schema else {
        return;
    };
    for variant in &mut variants.items {
        if let RefOr::T(Schema::Object(object)) = variant
            && !object.properties.is_empty()
        {
            object.additional_properties = Some(Box::new(AdditionalProperties::FreeForm(false)));
        }
    }
}

/// Adds the parameters, errors and headers common to all operations.
fn add_common_parts(operation: &mut Operation) {
    let id = ParameterBuilder::new()
        .name("X-Request-Id")
        .parameter_in(ParameterIn::Header)
        .required(Required::False)
        .description(Some(
            "Used as Hearth-Request-Id if it consists of 1 to 128 visible ASCII characters",
        ))
        .schema(Some(string_schema()))
        .build();
    operation.parameters.get_or_insert_default().push(RefOr::<Parameter>::T(id));
    if operation.request_body.is_some() {
        merge_responses(
            operation,
            problems(&[Code::ClientTimeout, Code::UnsupportedEncoding, Code::UnsupportedMediaType]),
        );
    } else {
        merge_responses(operation, problems(&[Code::InvalidBody]));
    }
    merge_responses(operation, problems(&COMMON_ERRORS));
    let is_data = operation.tags.iter().flatten().any(|tag| DATA_TAGS.contains(&tag.as_str()));
    let has_idempotency_key = operation.parameters.iter().flatten().any(
        |parameter| matches!(parameter, RefOr::T(parameter) if parameter.name == "Idempotency-Key"),
    );
    for (status, response) in &mut operation.responses.responses {
        let RefOr::T(response) = response else {
            continue;
        };
        let mut add = |name: &str, schema: ObjectBuilder, description: &str| {
            response.headers.insert(name.to_owned(), header(schema, description).into());
        };
        for (name, description) in COMMON_HEADERS {
            add(name, string_schema(), description);
        }
        if has_idempotency_key && status != "400" {
            add(
                "hearth-idempotent-replay",
                string_schema().enum_values(Some(["true"])),
                "Present if this is the cached response to an earlier request with the same \
                 Idempotency-Key",
            );
        }
        if is_data && (status.starts_with('2') || status == "304") {
            let revision = ObjectBuilder::new().schema_type(Type::Integer).minimum(Some(0));
            add("hearth-revision", revision, "The store revision that this response reflects");
            add("hearth-leader", string_schema(), "The current leader, if known");
        }
    }
}

/// Adds responses to `operation`. If a status already exists, the new codes are appended to its
/// description.
fn merge_responses(operation: &mut Operation, additional: utoipa::openapi::Responses) {
    for (status, response) in additional.responses {
        match (operation.responses.responses.get_mut(&status), response) {
            (Some(RefOr::T(existing)), RefOr::T(new)) => {
                existing.description = format!("{}; {}", existing.description, new.description);
            }
            (_, response) => _ = operation.responses.responses.insert(status, response),
        }
    }
}

/// Derives the HEAD operation from a GET operation by removing the response bodies.
fn head_operation(get: &Operation) -> Operation {
    let mut head = get.clone();
    head.operation_id = head.operation_id.map(|id| format!("{id}_head"));
    for response in head.responses.responses.values_mut() {
        if let RefOr::T(response) = response {
            response.content.clear();
        }
    }
    head
}

/// Returns the OPTIONS operation for `path`.
fn options_operation(path: &str) -> Operation {
    let allow = header(string_schema(), "The methods that this path supports");
    let mut operation = Operation::new();
    operation.operation_id = Some(format!(
        "options{}",
        path.replace(|c: char| !c.is_ascii_alphanumeric(), "_").trim_end_matches('_')
    ));
    operation.summary = Some("List the supported methods".to_owned());
    operation.tags = Some(vec!["documentation".to_owned()]);
    operation.parameters = Some(
        path.split('{')
            .skip(1)
            .filter_map(|rest| rest.split_once('}'))
            .map(|(name, _)| {
                let parameter = ParameterBuilder::new()
                    .name(name)
                    .parameter_in(ParameterIn::Path)
                    .required(Required::True)
                    .schema(Some(
                        ObjectBuilder::new().schema_type(Type::String).min_length(Some(1)),
                    ));
                RefOr::T(parameter.build())
            })
            .collect(),
    );
    let response = ResponseBuilder::new()
        .description("The Allow header lists the supported methods")
        .header("allow", allow);
    operation.responses = ResponsesBuilder::new().response("204", response).build();
    add_common_parts(&mut operation);
    operation
}

fn string_schema() -> ObjectBuilder {
    ObjectBuilder::new().schema_type(Type::String)
}

#[test]
fn openapi_reference_is_current() {
    hearthdb_testkit::golden::compare("node/http/openapi.json", &render_json()).unwrap();
}

#[test]
fn operations_have_unique_ids_and_document_errors() {
    let document: Value = serde_json::from_str(&render_json()).unwrap();
    let mut ids = BTreeSet::new();
    for (path, item) in document["paths"].as_object().unwrap() {
        for (method, operation) in item.as_object().unwrap() {
            let id = operation["operationId"].as_str().unwrap_or_default();
            assert!(!id.is_empty() && ids.insert(id.to_owned()), "{method} {path}: {id:?}");
            for status in ["400", "414", "431"] {
                assert!(operation["responses"][status].is_object(), "{method} {path}: {status}");
            }
            for (status, response) in operation["responses"].as_object().unwrap() {
                assert!(
                    response["headers"]["hearth-request-id"].is_object(),
                    "{method} {path}: {status}"
                );
            }
        }
    }
}
