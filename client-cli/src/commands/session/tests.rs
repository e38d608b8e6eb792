//! Golden requests and output of the session and lock commands. The `supervision` cluster tests run
//! commands under real locks.

use hearth_client::mock_server::{Reply, json, rejection, response};

use crate::commands::tests::Transcript;

const LOCK: &str = r#"{"name":"nightly","permits":1,"holders":[{"session":12,"token":14}],
    "waiting":[{"session":13,"token":15,"value":"10.0.0.7:9000"}]}"#;

fn session_list() -> Reply {
    json(
        r#"{"revision":9,"items":[
        {"session":12,"ttl_ms":10000,"name":"./report.sh (process 7 on web-1)","owner":"ci","keys":2,"locks":["nightly"]},
        {"session":13,"ttl_ms":86400000,"name":"","owner":"","keys":0,"locks":[]}],"next":null}"#,
    )
}

#[tokio::test]
async fn output_matches_transcript() {
    let locks = format!(r#"{{"revision":9,"items":[{LOCK}],"next":null}}"#);
    let cases = [
        ("session list -h", vec![]),
        ("session list", vec![session_list()]),
        ("session list -o json", vec![session_list()]),
        ("session close 12", vec![response(204, "")]),
        ("session close 12", vec![rejection(404, "session_not_found")]),
        ("session close 0", vec![]),
        ("lock -h", vec![]),
        ("lock", vec![json(&locks)]),
        ("lock nightly", vec![json(LOCK)]),
        ("lock nightly -o json", vec![json(LOCK)]),
        ("lock free", vec![json(r#"{"name":"free","permits":null,"holders":[],"waiting":[]}"#)]),
        ("lock nightly --wait 1m", vec![]),
        ("lock nightly --", vec![]),
        ("lock nightly -- ", vec![]),
        ("elect scheduler here -- ", vec![]),
        ("lock nightly --quiet", vec![]),
        ("lock nightly --grace 1s", vec![]),
        ("lock nightly --ttl 500ms -- true", vec![]),
        ("lock -- true", vec![]),
        ("lock nightly --permits 0 -- true", vec![]),
        ("elect -h", vec![]),
        ("elect scheduler here", vec![]),
    ];
    Transcript::check("session/transcript.txt", cases).await;
}
