//! Tests request encoding and response decoding for keys, ages and compute results.

use super::{Consistency, DeleteOptions, DeletePrefixResponse, PutOptions, Value};
use crate::age::AppendResponse;
use crate::client::Client;
use crate::error::{Code, Error};
use crate::mock_server::{MockServer, Reply, json, rejection, response, text_reply};

const JSON: &str = "content-type: application/json";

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
async fn dots_and_slashes_in_keys_are_percent_encoded() {
    let keys = [".", "..", "/", "a//b", "a/../b"];
    let server = MockServer::start(keys.map(|_| value("\"1\"")).to_vec()).await;
    let client = server.client();
    for key in keys {
        client.kv_get(key, Consistency::Linearizable).await.unwrap();
    }
    let paths = ["%2E", "%2E%2E", "%2F", "a%2F%2Fb", "a%2F%2E%2E%2Fb"];
    assert_eq!(
        server.request_lines(),
        paths.map(|path| format!("GET /v1/kv/{path}"))
    );
}

#[tokio::test]
async fn ages_are_json() {
    let server = MockServer::start(vec![
        json(r#"{"name":"O'Brien","age":41,"revision":9}"#),
        json(r#"[["O'Brien",41],["O'Brien",42]]"#),
        response(204, ""),
    ])
    .await;
    let client = server.client();
    let written = client.append_age("O'Brien", 41, None).await.unwrap();
    assert_eq!(
        (written.body, written.replayed),
        (
            AppendResponse {
                name: "O'Brien".into(),
                age: 41,
                revision: 9
            },
            false
        )
    );
    let ages = client
        .list_ages("O'Brien", Consistency::Linearizable)
        .await
        .unwrap();
    assert_eq!(
        ages,
        [("O'Brien".to_owned(), 41), ("O'Brien".to_owned(), 42)]
    );
    client.delete_ages("O'Brien", None).await.unwrap();

    assert_eq!(
        server.request_lines(),
        ["PUT /age", "GET /age/O%27Brien", "DELETE /age/O%27Brien"]
    );
    assert_eq!(server.requests()[0].body, br#"{"name":"O'Brien","age":41}"#);
    server.requests()[0].assert_header(JSON);
}

#[tokio::test]
async fn compute_responses_are_numbers() {
    let replies = vec![json("5000123"), json("[1,2]"), json("99"), json("256")];
    let server = MockServer::start(replies).await;
    let client = server.client();
    assert_eq!(client.cpu().await.unwrap(), 5_000_123);
    assert_eq!(client.cpu_sums(2).await.unwrap(), [1, 2]);
    assert_eq!(server.request_lines(), ["GET /cpu", "GET /cpu?count=2"]);
    assert_eq!(client.local_program().await.unwrap(), 99);
    assert!(matches!(
        client.local_program().await,
        Err(Error::Protocol { .. })
    ));
}

#[tokio::test]
async fn delete_prefix_rejects_empty_prefix() {
    let server = MockServer::start(vec![json(r#"{"deleted":3,"revision":9}"#)]).await;
    let client = server.client();
    assert!(matches!(
        client.kv_delete_prefix("", None).await,
        Err(Error::Usage(_))
    ));
    let result = client.kv_delete_prefix("a/b c", None).await.unwrap();
    assert_eq!(
        result,
        DeletePrefixResponse {
            deleted: 3,
            revision: 9
        }
    );
    assert_eq!(server.request_lines(), ["DELETE /v1/kv?prefix=a%2Fb%20c"]);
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
