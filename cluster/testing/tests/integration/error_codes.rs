//! The client's table of error codes matches the codes that the server documents.

use hearth_testing::{Cluster, Options};
use serde_json::Value;

/// The table that the client uses to decide which requests to retry. The client's own tests cover
/// every entry.
const CLIENT_CODES: &str = include_str!("../../../../client-cli/client/src/retry/codes.json");

#[tokio::test]
async fn client_error_codes_match_openapi_document() {
    let cluster = Cluster::start(Options {
        nodes: 1,
        ..Options::default()
    })
    .await
    .unwrap();
    let document = cluster
        .node(0)
        .client
        .get_json("openapi.json")
        .await
        .unwrap();
    let code = &document["components"]["schemas"]["Code"];
    let documented = code["x-codes"].as_object().unwrap();
    let Ok(Value::Object(known)) = serde_json::from_str(CLIENT_CODES) else {
        panic!("{CLIENT_CODES}")
    };
    for (code, documented) in documented {
        assert_eq!(known.get(code), Some(documented), "{code}");
    }
    assert_eq!(
        known.len(),
        documented.len(),
        "the client lists a code that the server does not document"
    );
    let mut enum_values: Vec<&str> = code["enum"]
        .as_array()
        .unwrap()
        .iter()
        .map(|word| word.as_str().unwrap())
        .collect();
    enum_values.sort_unstable();
    assert!(enum_values.into_iter().eq(documented.keys()));
}
