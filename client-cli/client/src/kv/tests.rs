//! Tests of key requests that the CLI, and so its transcripts, cannot produce.

use std::assert_matches;

use super::PutOptions;
use crate::error::Error;
use crate::mock_server::{MockServer, json};

#[tokio::test]
async fn empty_put_has_length_and_no_default_content_type() {
    let server = MockServer::start(vec![json(r#"{"key":"k","revision":8,"created":false}"#)]).await;
    let options = PutOptions::default();
    server.client().kv_put("k", "", &options).await.unwrap();
    assert_eq!(server.header_values("content-length"), ["0"]);
    assert_eq!(server.header_values("content-type"), [""]);
}

#[tokio::test]
async fn delete_prefix_rejects_empty_prefix() {
    let client = MockServer::start(Vec::new()).await.client();
    let result = client.kv_delete_prefix("", None).await;
    assert_matches!(result, Err(Error::Usage(_)));
}
