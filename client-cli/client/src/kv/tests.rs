//! Tests request encoding and response decoding for keys.

use super::{Consistency, DeleteOptions, PutOptions, Value};
use crate::client::Client;
use crate::error::{Code, Error};
use crate::mock_server::{MockServer, Reply, json, rejection, response, text_reply};

fn value(etag: &str) -> Reply {
    response(200, [0, 255])
        .with_header(&format!("ETag: {etag}"))
        .with_header("Hearth-Version: 3")
        .with_header("Content-Type: image/png")
}

async fn get(client: &Client) -> Result<Option<Value>, Error> {
    client.kv_get("k", Consistency::Linearizable).await
}

fn not_found() -> Reply {
    rejection(404, "key_not_found")
}

#[tokio::test]
async fn get_returns_content_type_and_revision() {
    let server = MockServer::start(vec![value("\"12\""), not_found(), value("W/x")]).await;
    let client = server.client();
    let expected = Value {
        bytes: vec![0, 255].into(),
        content_type: Some("image/png".into()),
        revision: 12,
        version: 3,
        expires_in: None,
    };
    assert_eq!(get(&client).await.unwrap(), Some(expected));
    assert_eq!(get(&client).await.unwrap(), None);
    let error = get(&client).await.unwrap_err();
    assert!(matches!(error, Error::Protocol { .. }), "{error:?}");
}

#[tokio::test]
async fn other_404_is_not_a_missing_key() {
    let server = MockServer::start(vec![rejection(404, "not_found")]).await;
    let error = get(&server.client()).await.unwrap_err();
    assert!(error.has_code(Code::NotFound), "{error:?}");
}

#[tokio::test]
async fn put_sends_value_verbatim() {
    let server = MockServer::start(vec![
        text_reply(
            201,
            "application/json",
            r#"{"key":"k","revision":7,"created":true,"new":1}"#,
        ),
        json(r#"{"key":"k","revision":8,"created":false}"#),
        response(204, ""),
        not_found(),
    ])
    .await;
    let client = server.client();
    let image = PutOptions {
        content_type: Some("image/png".into()),
        ..PutOptions::default()
    };
    let written = client
        .kv_put("k", vec![0, 13, 10, 255], &image)
        .await
        .unwrap();
    assert_eq!((written.revision, written.created), (7, true));
    let written = client
        .kv_put("k", "", &PutOptions::default())
        .await
        .unwrap();
    assert_eq!((written.revision, written.created), (8, false));
    let options = DeleteOptions::default();
    for existed in [true, false] {
        assert_eq!(client.kv_delete("k", &options).await.unwrap(), existed);
    }

    let requests = server.requests();
    assert_eq!(requests[0].body, [0, 13, 10, 255]);
    requests[0].assert_header("content-type: image/png");
    assert!(requests[1].body.is_empty());
    requests[1].assert_header("content-length: 0");
    assert_eq!(server.header_values("content-type")[1], "");
    assert_eq!(requests[2].line, "DELETE /v1/kv/k");
}

#[tokio::test]
async fn delete_prefix_rejects_empty_prefix() {
    let client = MockServer::start(Vec::new()).await.client();
    let result = client.kv_delete_prefix("", None).await;
    assert!(matches!(result, Err(Error::Usage(_))));
}

#[tokio::test]
async fn reads_revision_from_etag_altered_by_proxy() {
    let server = MockServer::start(vec![value("W/\"12\""), value("\"12-gzip\"")]).await;
    let client = server.client();
    for _ in 0..2 {
        let found = get(&client).await.unwrap();
        assert_eq!(found.unwrap().revision, 12);
    }
}
