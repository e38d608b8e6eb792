//! Compares the requests and output of every `hearth token` command with `transcript.txt`.

use hearth_client::mock_server::{Reply, json, rejection, response, text_reply};

use crate::commands::tests::{Transcript, run};

const SECRET: &str = "hearth_0123456789abcdef_5ec7e7";

fn created() -> Reply {
    let body = format!(
        r#"{{"id":"0123456789abcdef","name":"ci","role":"write","prefixes":["app/"],"expires_in_ms":2592000000,"source":"cluster","token":"{SECRET}"}}"#
    );
    text_reply(201, "application/json", &body)
}

fn token_list() -> Reply {
    json(
        r#"{"revision":9,"items":[
        {"id":"0123456789abcdef","name":"ci","role":"write","prefixes":["app/","ci/"],"expires_in_ms":2591999000,"source":"cluster"},
        {"id":"00000000000000bb","name":"old","role":"read","prefixes":[],"expires_in_ms":0,"expired":true,"source":"cluster"},
        {"id":"fedcba9876543210","name":"admin","role":"admin","prefixes":[],"expires_in_ms":null,"source":"configuration"},
        {"id":"00000000000000aa","name":"later","role":null,"prefixes":[],"expires_in_ms":null,"source":"vault"}]}"#,
    )
}

#[tokio::test]
async fn output_matches_transcript() {
    let cases = [
        ("token create -h", vec![]),
        ("token create ci --role write --prefix app/ --expires 30d", vec![created()]),
        ("token create ci --role write -o json", vec![created()]),
        ("token create ci --role admin", vec![rejection(409, "name_taken")]),
        // If the response is lost, the token is unusable. The request is not retried.
        ("token create ci --role read", vec![Reply::Close, created()]),
        ("token list -h", vec![]),
        ("token list", vec![token_list()]),
        ("token list -o json", vec![token_list()]),
        ("token list", vec![rejection(401, "unauthenticated")]),
        ("token revoke -h", vec![]),
        ("token revoke ci", vec![response(204, "")]),
        ("token revoke ci -o json", vec![response(204, "")]),
        ("token revoke no", vec![rejection(404, "token_not_found")]),
        ("token revoke admin", vec![rejection(409, "token_configured")]),
        ("token revoke ci", vec![rejection(403, "forbidden")]),
    ];
    Transcript::check("token/transcript.txt", cases).await;
}

#[tokio::test]
async fn stdout_contains_only_the_token() {
    let output = run("token create ci --role write", vec![created()]).await;
    output.result.unwrap();
    let notes = output.stderr;
    assert_eq!(output.stdout, format!("{SECRET}\n"));
    assert!(
        !notes.contains("5ec7e7")
            && notes.starts_with("hearth: created token ci (0123456789abcdef)"),
        "{notes}"
    );
}
