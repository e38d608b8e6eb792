//! What every command asks for and prints, in `transcript.txt`.

use crate::commands::tests::{Transcript, noted};
use crate::responder::{Reply, Responder, answer, json, problem};

const SECRET: &str = "hearth_0123456789abcdef_5ec7e7";

fn created() -> Reply {
    let body = format!(
        r#"{{"id":"0123456789abcdef","name":"ci","role":"write","prefixes":["app/"],"expires_in_ms":2592000000,"token":"{SECRET}"}}"#
    );
    answer("201 Created", "application/json", &body)
}

fn listed() -> Reply {
    json(
        r#"{"revision":9,"items":[
        {"id":"0123456789abcdef","name":"ci","role":"write","prefixes":["app/","ci/"],"expires_in_ms":2591999000,"source":"cluster"},
        {"id":"00000000000000bb","name":"old","role":"read","prefixes":[],"expires_in_ms":0,"expired":true,"source":"cluster"},
        {"id":"fedcba9876543210","name":"admin","role":"admin","prefixes":[],"expires_in_ms":null,"source":"configuration"},
        {"id":"00000000000000aa","name":"later","role":null,"prefixes":[],"expires_in_ms":null,"source":"vault"}]}"#,
    )
}

#[tokio::test]
async fn every_command_is_as_written() {
    let mut transcript = Transcript::default();
    for (line, replies) in [
        ("token create -h", vec![]),
        ("token create ci --role write --prefix app/ --expires 30d", vec![created()]),
        ("token create ci --role write -o json", vec![created()]),
        ("token create ci --role admin", vec![problem("409 Conflict", "name_taken", false, "not_applied")]),
        // The token that was made is of no use to anybody: it is not made a second time.
        ("token create ci --role read", vec![Reply::Close, created()]),
        ("token list -h", vec![]),
        ("token list", vec![listed()]),
        ("token list -o json", vec![listed()]),
        ("token list", vec![problem("401 Unauthorized", "unauthenticated", false, "not_applied")]),
        ("token revoke -h", vec![]),
        ("token revoke ci", vec![answer("204 No Content", "text/plain", "")]),
        ("token revoke ci -o json", vec![answer("204 No Content", "text/plain", "")]),
        ("token revoke no", vec![problem("404 Not Found", "token_not_found", false, "not_applied")]),
        ("token revoke admin", vec![problem("409 Conflict", "token_configured", false, "not_applied")]),
        ("token revoke ci", vec![problem("403 Forbidden", "forbidden", false, "not_applied")]),
    ] {
        transcript.add(line, replies).await;
    }
    transcript.compare("token/transcript.txt", include_str!("transcript.txt"));
}

#[tokio::test]
async fn the_new_token_is_alone_on_stdout() {
    let server = Responder::start(vec![created()]).await;
    let args = ["token", "create", "ci", "--role", "write"];
    let (stdout, notes, result) = noted(&server.endpoint.to_string(), &args).await;
    result.unwrap();
    assert_eq!(stdout, format!("{SECRET}\n"));
    assert!(!notes.contains("5ec7e7") && notes.starts_with("hearth: made ci (0123456789abcdef)"), "{notes}");
}
