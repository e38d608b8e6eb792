//! Pre-encoded requests for Hearth's HTTP API.

use hearth_client::batch::Operation;
use hearthdb_testkit::seed;
use hearthdb_workload::load::http1;
use hearthdb_workload::load::request::Request;
use rand::RngExt;
use serde_json::json;

/// Returns an incompressible value.
pub fn random_value(bytes: usize) -> Vec<u8> {
    seed::rng(0).random_iter().take(bytes).collect()
}

/// Runs `operations`, and expects all of them to succeed.
pub fn batch(operations: &[Operation]) -> Request {
    let body = json!({ "operations": operations }).to_string();
    let request = http1::encode("POST", "/v1/batch", &[], Some(body.as_bytes()));
    // The result of a failed operation has this field.
    Request::new(request, None).with_forbidden_text(Some("\"code\":"))
}
