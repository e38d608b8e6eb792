//! Golden requests and output of the queue commands.

use base64::prelude::{BASE64_STANDARD, Engine};
use hearth_client::mock_server::{Reply, cluster_reply, json, rejection, response, text_reply};
use hearthdb_store::Id;
use serde_json::json;

use crate::commands::tests::{Transcript, run};

const ID: &str = "01a2cebc-5f80-7c31-9d4e-6b0f8a27e513";
const ROW: &str = "{\"attempts\":20,\"error\":\"no\\u001b[2J route\",\"failed_at_ms\":1700000000000,\
    \"payload\":[1,\n123456789012345678901234567890]}";

fn status() -> Reply {
    cluster_reply(json!({
        "quorum": 1,
        "members": [{"name": "n1", "unready_reason": "the setup failed: no \u{1b}[2J mail"}],
        "singletons": [{"name": "shop/clean", "node": "n1"}, {"name": "shop/\u{1b}", "node": null}],
        "stale_release_nodes": ["n1"],
        "table_scans": [
            {"table": "orders/", "node": "n1", "state": "failed", "rows_done": 9, "rows_remaining": 0,
                "rows_changed": 0, "rows_unchanged": 0, "rows_failed": 1, "failures": [{"key": "orders/7", "error": "no \u{1b}"}]},
            {"backfill": "handles", "table": "users/", "node": "n1", "state": "scanning",
                "rows_done": 1000, "rows_remaining": 3000, "rows_changed": 998, "rows_unchanged": 2, "rows_failed": 0},
        ],
        "schedules": [
            {"name": "bill", "definition": "0 6 1 * * UTC", "last_slot_ms": 1_798_783_200_000_u64,
                "next_slot_ms": 1_801_461_600_000_u64, "overdue_ms": 0, "ahead_ms": 90_000},
            {"name": "stock", "definition": "every 15m", "next_slot_ms": 900_000, "overdue_ms": 90_000, "ahead_ms": 0},
        ],
        "queues": [
            {"name": "mail", "node": "n1", "paused": true, "waiting": 7, "scheduled": 5, "running": 4,
                "interrupted": 6, "interrupted_reason": "the queue to be resumed", "retrying": 3, "failed": 2,
                "overdue_ms": 0},
            {"name": "old", "node": null, "waiting": 1, "running": 0, "failed": 0, "overdue_ms": 9000},
        ],
    }))
}

/// Returns a page of failed jobs, by ID and value.
fn page(jobs: &[(&str, &str)], next: Option<&str>) -> Reply {
    page_of("failed", jobs, next)
}

fn page_of(prefix: &str, jobs: &[(&str, &str)], next: Option<&str>) -> Reply {
    let key = |id: &str| format!("hearth/queues/mail/{prefix}/{id}");
    let items = Vec::from_iter(jobs.iter().map(|(id, row)| {
        json!({"key": key(id), "revision": 5, "created_revision": 5, "version": 1,
            "size": row.len(), "value": BASE64_STANDARD.encode(row)})
    }));
    let page = json!({"revision": 9, "count": jobs.len(), "items": items, "next": next.map(key)});
    json(&page.to_string())
}

fn deleted() -> Reply {
    response(204, "").with_header("hearth-revision: 10")
}

#[tokio::test]
async fn output_matches_transcript() {
    let later = ID.replace("513", "514");
    let pages = || vec![page(&[(ID, ROW)], Some(ID)), page(&[(&later, "junk")], None)];
    let (one, none) = (|| page(&[(ID, ROW)], None), || page(&[], None));
    let missing = || rejection(404, "key_not_found").with_header("hearth-revision: 9");
    let keyed = r#"{"attempts":3,"error":"no route","key":"user 7","payload":7}"#;
    let retrying = || page_of("retrying/00000001700000000000", &[(&later, keyed)], None);
    let interrupted = || page_of("retrying/00000000000000000001", &[(ID, keyed)], None);
    let cases = [
        ("status", vec![status()]),
        ("queue list", vec![status()]),
        ("queue list -o json", vec![status()]),
        ("queue failed mail", pages()),
        ("queue failed mail -o json", pages()),
        ("queue failed mail --limit 1", pages()),
        ("queue failed old", vec![none(), status()]),
        ("queue failed male", vec![none(), status()]),
        ("queue failed mail/waiting", vec![]),
        ("queue jobs mail", vec![none(), none(), none(), interrupted(), retrying(), one()]),
        ("queue jobs mail --state retrying -o json", vec![retrying()]),
        ("queue jobs mail --state done", vec![]),
        ("queue pause mail", vec![status(), json(r#"{"key":"k","revision":10,"created":true}"#)]),
        ("queue pause", vec![]),
        ("queue resume mail", vec![status(), deleted(), missing()]),
        ("queue retry mail --all --state running", vec![]),
        (&format!("queue delete mail {ID} --state retrying"), vec![retrying()]),
        ("queue retry mail", vec![]),
        ("queue retry mail 7", vec![]),
        (&format!("queue retry mail {ID}"), vec![missing(), none()]),
        ("queue retry old --all", vec![none(), none(), status()]),
        (&format!("queue delete mail {ID} --all"), vec![]),
        (&format!("queue delete mail {ID}"), vec![deleted()]),
        ("queue delete mail --all --yes -o json", vec![one(), one(), deleted()]),
        ("queue delete mail --all --yes -o json", vec![one(), one(), rejection(403, "forbidden")]),
    ];
    Transcript::check("queue/transcript.txt", cases).await;
}

#[tokio::test]
async fn status_and_health_name_idle_queues_and_succeed() {
    let queue = |name: &str, node: Option<&str>, overdue_ms: u64| {
        json!({"name": name, "node": node, "paused": true, "waiting": 1, "running": 0, "failed": 0,
            "overdue_ms": overdue_ms})
    };
    let queues = [queue("mail", Some("n1"), 9), queue("due", None, 9), queue("later", None, 0)];
    let restored = || {
        let members =
            json!([{"name": "n1"}, {"name": "n2", "unready_reason": "building an index"}]);
        cluster_reply(
            json!({"quorum": 2, "members": members, "queues": queues, "queues_paused": true}),
        )
    };
    let ready = || text_reply(200, "text/plain", "[+]leader ok\nok\n");
    let expected = [
        "n2 IS NOT READY: building an index",
        "ALL QUEUES ARE PAUSED: no job of mail, due, later starts. To resume them, run `hearth queue resume --all`",
        "QUEUE due HAS NO WORKER: ",
    ];
    for (line, replies) in [
        ("status", vec![restored()]),
        ("health", vec![ready(), restored()]),
        ("health -o json", vec![ready(), restored()]),
    ] {
        let run = run(line, replies).await;
        assert!(expected.iter().all(|text| run.stdout.contains(text)), "{line}: {}", run.stdout);
        assert!(
            !run.stdout.contains("QUEUE later") && run.result.is_ok(),
            "{line}: {}",
            run.stdout
        );
    }

    let empty =
        cluster_reply(json!({"quorum": 1, "members": [{"name": "n1"}], "queues_paused": true}));
    assert!(run("status", vec![empty]).await.stdout.contains("`hearth queue resume --all`"));
    run("health", vec![ready(), rejection(401, "unauthorized")]).await.result.unwrap();
    let supervisor = run("health --ready", vec![ready(), restored()]).await;
    assert_eq!(supervisor.server.request_lines().len(), 1);
}

#[tokio::test]
async fn all_continues_after_a_full_page_and_ends_at_the_last_job() {
    const LAST: &str = "ffffffff-0000-7000-8000-000000000000";
    const LATER: &str = "ffffffff-0000-7000-8000-000000000001";
    let ids = Vec::from_iter((0..super::resolve::PAGE_IDS).map(|_| Id::new().to_string()));
    let jobs = Vec::from_iter(ids.iter().map(|id| (id.as_str(), "")));
    let mut replies = vec![page(&jobs, None), page(&jobs, None), page(&[(LAST, "")], None)];
    replies.extend(
        ids.iter().map(|_| deleted()).chain([page(&[(LAST, ""), (LATER, "")], None), deleted()]),
    );
    let run = run("queue delete mail --all --yes", replies).await;
    assert_eq!(run.stdout, format!("deleted {} jobs\n", ids.len() + 1));
    assert!(run.server.request_lines()[ids.len() + 3].contains(ids.last().unwrap()));
}
