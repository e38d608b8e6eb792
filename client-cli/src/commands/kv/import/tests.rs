//! `transcripts/scripts/kv_import.txt` shows the rejected inputs.

use std::io::{Cursor, Read, repeat};
use std::time::{Duration, SystemTime};

use hearth_client::batch::Operation;
use hearth_client::kv::Condition;
use hearth_client::mock_server::problem;

use super::staging::Staged;
use crate::commands::tests::run;
use crate::data::export_format::Entry;
use crate::support::import::Input;

const EXPORT: &str = r#"{"begin_export":{"revision":7}}
{"key":"a","text":"test","content_type":"a/b"}
{"key":"b","value_base64":"AP8="}
{"end_export":{"keys":2}}
"#;

fn read_from(source: impl Read + 'static) -> Result<Vec<Entry>, String> {
    let input = Input::new(source).map_err(|error| error.to_string())?;
    Staged::read(input, false)?.entries()?.map(|entry| Ok(entry?.1)).collect()
}

fn read(text: &str) -> Result<Vec<Entry>, String> {
    read_from(Cursor::new(text.to_owned()))
}

fn entry(key: &str, value: &[u8]) -> Entry {
    Entry { key: key.to_owned(), value: value.to_vec(), ..Entry::default() }
}

#[test]
fn decodes_an_export() {
    let expected = [
        Entry { content_type: Some("a/b".to_owned()), ..entry("a", b"test") },
        entry("b", b"\0\xff"),
    ];
    for text in [EXPORT, &EXPORT.replace(',', ",\n  "), &format!("\u{feff}{EXPORT}")] {
        assert_eq!(read(text).unwrap(), expected, "{text}");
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
    let reason = read_from(endless).unwrap_err();
    assert!(reason.contains("an entry exceeds the maximum"), "{reason}");
}

#[test]
fn skips_session_keys_on_request() {
    let text = r#"{"key":"a","text":""} {"key":"b","text":"","session":7}"#;
    let staged = Staged::read(Input::new(text.as_bytes()).unwrap(), true).unwrap();
    assert_eq!((staged.keys, staged.session_keys), (1, 1));
}

#[test]
fn ttl_continues_instead_of_restarting() {
    let operation_at = |seconds| {
        let line = r#"{"key":"k","text":"v","expires_at":"1970-01-01T00:01:00Z"}"#;
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        super::to_put(read(line).unwrap().remove(0), now).map(Operation::from)
    };
    let expected = Operation::put("k", "v").ttl(Duration::from_secs(15));
    assert_eq!(operation_at(45), Some(expected));
    assert_eq!((operation_at(60), operation_at(61)), (None, None));
}

#[test]
fn operation_fits_its_estimated_size() {
    let entry = entry(&"\u{1}".repeat(1000), &[0xff; 1000]);
    let bytes_max = super::operation_bytes_max(entry.key.len(), entry.value.len());
    let operation = Operation::put(entry.key, entry.value)
        .content_type("\"".repeat(256))
        .ttl(Duration::from_secs(100 * 365 * 24 * 3600))
        .only_if(Condition::Absent);
    assert!(
        serde_json::to_vec(&operation).unwrap().len() + r#"{"operations":[]}"#.len() < bytes_max
    );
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
