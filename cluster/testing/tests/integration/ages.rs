//! `/age` treats any name as plain data on every node, and reports why an invalid body was
//! rejected.

use hearth_testing::Options;
use serde_json::json;

use crate::fixture::{assert_contains, start_cluster, start_single_node};

#[tokio::test]
async fn names_are_plain_data_on_every_node() {
    let cluster = start_cluster(Options::stable_leader()).await;
    let longest = "n".repeat(256);
    let longest_multibyte = "🦀".repeat(64);
    let names = [
        "Ada",
        "Robert'); DROP TABLE ages;--",
        "' OR '1'='1",
        "\"double\" and \\back\\slashes",
        "a/b//c/",
        "../../etc/passwd",
        "100%25 %2F ?x=1#y &z",
        " spaces and\ttab\n",
        "🦀 çé漢字",
        "\u{0}null",
        &longest,
        &longest_multibyte,
    ];
    for (i, name) in names.into_iter().enumerate() {
        let (writer, reader) = (
            &cluster.node(i % 3).client,
            &cluster.node((i + 1) % 3).client,
        );
        for age in [json!(36), json!("37"), json!(0), json!(150)] {
            let body = json!({ "name": name, "age": age }).to_string();
            let reply = writer.put_age_body(body.into_bytes()).await.unwrap();
            assert_eq!(reply.status, 200, "{name:?}: {reply}");
            let response = reply.json().unwrap();
            assert_eq!(response["name"], name);
            assert!(response["revision"].as_u64().is_some(), "{response}");
        }
        assert_eq!(
            reader.get_ages(name).await.unwrap(),
            [36, 37, 0, 150],
            "{name:?}"
        );
    }
    for name in ["nobody", "ada", "Ada ", "a/b//c", "%"] {
        assert!(
            cluster
                .node(0)
                .client
                .get_ages(name)
                .await
                .unwrap()
                .is_empty(),
            "{name:?}"
        );
    }
}

/// The transcripts of the node cover missing fields, limits and bodies that are not JSON objects.
#[tokio::test]
async fn rejects_invalid_types_and_names_the_field() {
    let (_cluster, admin) = start_single_node(&[]).await;
    for (body, word) in [
        (r#"{"name": 5, "age": 36}"#, "name"),
        (r#"{"name": null, "age": 36}"#, "name"),
        (r#"{"name": "Eve", "age": null}"#, "age"),
        (r#"{"name": "Eve", "age": []}"#, "age"),
        (r#"{"name": "Eve", "age": -1}"#, "age"),
        (r#"{"name": "Eve", "age": 1e400}"#, ""),
        ("null", "object"),
        ("", ""),
    ] {
        let reply = admin.send("PUT /age", &[], body).await;
        assert_eq!(reply.status, 400, "{body}: {reply}");
        assert_contains(reply.json().unwrap()["detail"].as_str().unwrap(), [word]);
    }
    assert!(admin.client.get_ages("Eve").await.unwrap().is_empty());
}
