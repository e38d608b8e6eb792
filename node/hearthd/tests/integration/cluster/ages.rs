//! The limits of `/age` that neither the transcripts of the node nor `injection.rs` cover.

use serde_json::json;

use crate::fixture::{assert_contains, start_single_node};

#[tokio::test]
async fn matches_names_exactly_and_rejects_invalid_types() {
    let (_cluster, admin) = start_single_node(&[]).await;
    let ages = async |name: &str| admin.get_ages(name).await.unwrap();
    let (longest, longest_multibyte) = ("n".repeat(256), "🦀".repeat(64));
    for name in [
        "Ada",
        "a/b//c/",
        "100%25 %2F ?x=1#y &z",
        " spaces and\ttab\n",
        &longest,
        &longest_multibyte,
    ] {
        for age in [0, 150] {
            let body = json!({ "name": name, "age": age });
            assert_eq!(admin.send_ok("PUT /age", body).await["name"], name);
        }
        assert_eq!(ages(name).await, [0, 150], "{name:?}");
    }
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
    for name in ["Eve", "ada", "Ada ", "a/b//c", "%"] {
        assert!(ages(name).await.is_empty(), "{name:?}");
    }
}
