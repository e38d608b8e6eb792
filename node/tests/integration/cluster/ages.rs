//! The limits of `/age` that neither the transcripts of the node nor `injection.rs` cover, and the
//! export.

use serde_json::json;

use crate::fixture::{assert_contains, hearth, start_single_node};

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

#[tokio::test]
async fn export_round_trips_with_import() {
    let ((source, admin), (target, copy)) =
        tokio::join!(start_single_node(&[]), start_single_node(&[]));
    let awkward = ["\u{feff}a", "name", "a,\"b\"", "two\r\nlines", "\\.", " ", "\0", "a", "a"];
    // More names than one page has.
    let names = Vec::from_iter(
        awkward.map(String::from).into_iter().chain((0..1100).map(|n| format!("n{n}"))),
    );
    for (names, age) in names.chunks(8).take(2).chain(names[16..].chunks(1000)).zip([150, 0, 7, 8])
    {
        let operations =
            Vec::from_iter(names.iter().map(|it| json!({"op": "age", "name": it, "age": age})));
        admin.send_ok("POST /v1/batch", json!({ "operations": operations })).await;
    }
    let exported = hearth(&source, "age export");
    assert_contains(
        &exported.expect_code(0),
        ["name,age\n", "\"a\",150\n\"a\",0\n", "1109 ages exported"],
    );
    std::fs::write(target.directory().join("ages.csv"), &exported.stdout).unwrap();
    hearth(&target, "--timeout 50s age import ages.csv").expect_code(0);
    assert_eq!(hearth(&target, "age export").stdout, exported.stdout);
    assert_eq!(
        hearth(&target, "age export --prefix two").stdout,
        "name,age\n\"two\r\nlines\",150\n"
    );

    let page = async |query: &str| copy.get_json(&format!("age?{query}")).await.unwrap();
    let first = page("prefix=a&limit=1&after=%20").await;
    assert_eq!(
        (&first["items"], &first["next"]),
        (&json!([{"name": "a", "count": 2}]), &json!("a"))
    );
    let last = page("prefix=a&limit=1&after=a").await;
    assert_eq!((&last["items"][0]["name"], &last["next"]), (&json!("a,\"b\""), &json!(null)));
}
