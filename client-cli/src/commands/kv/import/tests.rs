//! `transcripts/scripts/kv_import.txt` shows the rejected inputs.

use std::io::{Cursor, Read, repeat, sink};
use std::time::{Duration, SystemTime};

use hearth_client::mock_server::{json, problem, text_reply};
use hearth_client::txn::Op;
use serde_json::{Value, json};

use super::lines::{self, Contents};
use crate::commands::tests::run;
use crate::import::input::Input;
use crate::import::staging::StagedKey;
use crate::import::writer::{Existing, to_txn};
use crate::support::output::{Format, Output};

const EXPORT: &str = r#"{"begin_export":{"revision":7}}
{"key":"a","text":"test","content_type":"a/b"}
{"key":"b","value_base64":"AP8="}
{"end_export":{"keys":2}}
"#;

/// The error includes the notes.
fn read_from(source: impl Read + 'static, skip_session_keys: bool) -> Result<Contents, String> {
    let mut notes = Vec::new();
    let mut output = Output::to_writers(Format::Table, sink(), &mut notes);
    let read = |input: &mut Input| lines::read(input, skip_session_keys, &[]);
    let contents = Input::parse_reader(Box::new(source), &mut output, read);
    drop(output);
    contents.map_err(|reason| String::from_utf8(notes).unwrap() + &reason)
}

fn read(text: &str) -> Result<Vec<StagedKey>, String> {
    read_from(Cursor::new(text.to_owned()), false)?.staged.read()?.collect()
}

#[test]
fn decodes_an_export() {
    for text in [EXPORT, &EXPORT.replace(',', ",\n  "), &format!("\u{feff}{EXPORT}")] {
        let [a, b] = &read(text).unwrap()[..] else { panic!("{text}") };
        assert_eq!(
            (&*a.key, &*a.value, a.content_type.as_deref()),
            ("a", &b"test"[..], Some("a/b"))
        );
        assert_eq!((&*b.key, &*b.value, b.content_type.as_deref()), ("b", &b"\0\xff"[..], None));
    }
}

#[test]
fn rejects_every_truncation() {
    for length in 0..EXPORT.trim_end().len() {
        assert!(read(&EXPORT[..length]).is_err(), "{length} bytes");
    }
}

#[test]
fn rejects_oversized_entries() {
    let long_key = format!(r#"{{"key":"{}","text":""}}"#, "k".repeat(16385));
    let long_value = format!(r#"{{"key":"k","text":"{}"}}"#, "v".repeat(1536 * 1024 + 1));
    for (line, expected) in
        [(long_key, "has 16385 bytes"), (long_value, "1572865 bytes; the maximum is 1572864")]
    {
        let reason = read(&line).unwrap_err();
        assert!(reason.contains(expected), "{expected}: {reason}");
    }
    let endless = br#"{"key":""#.chain(repeat(b'k'));
    let reason = read_from(endless, false).unwrap_err();
    assert!(reason.contains("the row exceeds the maximum"), "{reason}");
}

#[test]
fn skips_session_keys_on_request() {
    let text = r#"{"key":"a","text":""} {"key":"b","text":"","session":7}"#;
    let contents = read_from(text.as_bytes(), true).unwrap();
    assert_eq!((contents.staged.keys, contents.session_keys), (1, 1));
}

#[test]
fn ttl_continues_instead_of_restarting() {
    let keys = read(r#"{"key":"k","text":"v","expires_at":"1970-01-01T00:01:00Z"}"#).unwrap();
    let txn = to_txn(&keys, Existing::Overwrite, SystemTime::UNIX_EPOCH + Duration::from_secs(45));
    let expected = Op::put("k".to_owned(), "v".into(), None, Some(Duration::from_secs(15)), None);
    assert_eq!(txn.then, [expected]);
}

#[tokio::test]
async fn suggests_repeating_only_if_that_can_help() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, r#"{"key":"a","text":""}"#).unwrap();
    for (status, code, outcome, can_help) in [
        (400, "invalid_body", "not_applied", false),
        (412, "lock_lost", "not_applied", false),
        (504, "outcome_unknown", "unknown", true),
    ] {
        // An unknown outcome is retried until the timeout.
        let timeout = if can_help { "200ms" } else { "60s" };
        let line = format!("kv import {} --overwrite --timeout {timeout}", file.path().display());
        let notes = run(&line, vec![problem(status, code, false, outcome)]).await.stderr;
        assert!(notes.contains("at least 0 of 1 key"), "{code}: {notes}");
        assert_eq!(notes.contains("Repeat"), can_help, "{code}: {notes}");
    }
}

#[tokio::test]
async fn duplicates_cost_no_transaction_after_the_first() {
    // A null is no duplicate, and the index does not cover `u/`.
    let (taken, with_null) = (r#"{"a":"x","b":"y"}"#, r#"{"a":"x"}"#);
    let rows = [
        ("t/1", taken),
        ("t/2", taken),
        ("t/3", with_null),
        ("t/4", taken),
        ("t/5", with_null),
        ("u/6", taken),
    ];
    let file = tempfile::NamedTempFile::new().unwrap();
    let lines = rows.map(|(key, text)| json!({"key": key, "text": text}).to_string());
    std::fs::write(&file, lines.join("\n")).unwrap();
    let line = format!("kv import {} --overwrite", file.path().display());

    let duplicate = json!({"title": "Duplicate", "code": "duplicate", "detail": "taken",
        "retryable": false, "outcome": "not_applied", "request_id": "r", "index": "t/:unique:a,b"});
    let duplicate = text_reply(409, "application/problem+json", &duplicate.to_string());
    let written = json(r#"{"succeeded":true,"revision":8,"results":[]}"#);
    let held_by = |key: &str| {
        let item = json!({"key": format!("sx\0sy\0{key}"), "revision": 3, "created_revision": 3,
            "size": 1});
        json(&json!({"revision": 7, "items": [item]}).to_string())
    };
    let free = json(r#"{"revision":7,"items":[]}"#);
    for (lookup, holder, refused, expected_keys) in [
        (held_by("t/0"), "t/0", &["t/1", "t/2", "t/4"][..], &["t/3", "t/5", "u/6"][..]),
        // The value has become free, so the first row takes it.
        (free, "t/1", &["t/2", "t/4"][..], &["t/1", "t/3", "t/5", "u/6"][..]),
    ] {
        let mut replies = vec![duplicate.clone(), lookup];
        replies.extend(vec![written.clone(); 3]);
        let run = run(&line, replies).await;

        for key in refused {
            let refusal = format!("{key:?} was refused: {holder:?} has the same value");
            assert!(run.stderr.contains(&refusal), "{}", run.stderr);
        }
        let mut sent_keys = Vec::new();
        for request in &run.server.requests()[2..] {
            let txn: Value = serde_json::from_slice(&request.body).unwrap();
            sent_keys.extend(txn["then"].as_array().unwrap().iter().map(|put| put["key"].clone()));
        }
        assert_eq!(sent_keys, expected_keys);
    }
}
