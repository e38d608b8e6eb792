//! `hearth kv revert` and `hearth kv changes` against a real node.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use hearthdb_testkit::Cluster;
use hearthdb_testkit::http::Client;
use hearthdb_testkit::seed::seed;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use crate::fixture::{
    Printed, assert_contains, hearth, hearth_command, start_single_node, wait_until,
};

/// Applies `KEY=VALUE` as a put and `KEY` as a delete, all in one revision, which it returns.
async fn write(admin: &Client, changes: &str) -> u64 {
    let operations = changes.split(' ').map(|change| match change.split_once('=') {
        Some((key, text)) => json!({"op": "put", "key": key, "text": text}),
        None => json!({"op": "delete", "key": change}),
    });
    let reply = admin.send_ok("POST v1/txn", json!({"then": Vec::from_iter(operations)})).await;
    reply["revision"].as_u64().unwrap()
}

/// Returns all keys in the notation of [`write`].
async fn contents(admin: &Client) -> String {
    let page = admin.get_json("v1/kv?prefix=&text=true").await.unwrap();
    let pair = |item: &Value| ["key", "text"].map(|name| item[name].as_str().unwrap()).join("=");
    Vec::from_iter(page["items"].as_array().unwrap().iter().map(pair)).join(" ")
}

/// Runs a revert, and returns its report.
#[track_caller]
fn report(cluster: &Cluster, arguments: &str, code: i32) -> Value {
    hearth(cluster, &format!("kv revert {arguments} --yes -o json --timeout 60s")).expect_json(code)
}

/// Runs a revert, and returns its counts.
#[track_caller]
fn revert(cluster: &Cluster, arguments: &str, code: i32) -> Value {
    report(cluster, arguments, code)["counts"].take()
}

#[track_caller]
fn stdout(cluster: &Cluster, line: &str) -> String {
    let printed = hearth(cluster, line);
    printed.expect_code(0);
    printed.stdout
}

async fn fill_table(admin: &Client, rows: u32) {
    let rows = Vec::from_iter((0..rows).map(|n| format!(r#"t/{n:04}={{"n":{n}}}"#)));
    for chunk in rows.chunks(500) {
        write(admin, &chunk.join(" ")).await;
    }
}

async fn create_unique_index(admin: &Client) {
    admin.request_ok("PUT v1/indexes/t/:unique:n", "").await.unwrap();
    wait_until("the index is ready", async || {
        admin.get_json("v1/indexes").await.unwrap()["items"][0]["state"] == "ready"
    })
    .await;
}

#[tokio::test]
async fn by_key_keeps_later_writes_and_is_undone_without_history() {
    let (cluster, admin) = start_single_node(&[]).await;
    let to = write(&admin, "a1=good a2=good a3=good a4=good a5=good a6=good b1=good c=good").await;
    let until = write(&admin, "a1 a2=bad a3=bad a4=bad a5 a6=good a7=bad b1=bad c=bad").await;
    for later in ["a3=later a4 a5=later a8=later", "a5", "d=later"] {
        write(&admin, later).await;
    }
    let arguments = format!("b a a1 --to {to} --until {until} --save saved --by-key");
    let before = contents(&admin).await;
    let unconfirmed = hearth(&cluster, &format!("kv revert {arguments}")).expect_code(2);
    let split =
        format!("1 transaction to split\n  revision {until}, which also changed 1 other key\n");
    assert_contains(&unconfirmed, ["1 key to restore\n  a1\n", &split, "Undo 1 transaction?"]);
    let counts = json!({"restore": 1, "change": 2, "remove": 1, "kept": 3});
    assert_eq!(revert(&cluster, &format!("{arguments} --dry-run"), 0), counts);
    let file = cluster.directory().join("saved");
    assert_eq!((contents(&admin).await, file.exists()), (before, false));

    revert(&cluster, &arguments, 0);
    let expected = "a1=good a2=good a3=later a6=good a8=later b1=good c=bad d=later";
    assert_eq!(contents(&admin).await, expected);
    assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    hearth(&cluster, "kv revert c --to 1 --yes --save saved").expect_error(["it exists"]);

    write(&admin, "b1=later").await;
    admin.compact().await.unwrap();
    hearth(&cluster, &format!("kv revert a --to {to} --yes")).expect_code(5);
    revert(&cluster, "--undo saved", 1);
    revert(&cluster, "--undo saved --by-key", 0);
    let expected = "a2=bad a3=later a6=good a7=bad a8=later b1=later c=bad d=later";
    assert_eq!(contents(&admin).await, expected);
}

#[tokio::test]
async fn kept_write_keeps_what_it_overwrote_with_the_rest_of_that_transaction() {
    let (cluster, admin) = start_single_node(&[]).await;
    let to = write(&admin, "t/a=0 t/b=0 t/c=0 t/d=0 t/e=0").await;
    let first = write(&admin, "t/d=1 t/a=1").await;
    let second = write(&admin, "t/a=2 t/b=2").await;
    write(&admin, "t/c=3 hearth/queues/q/job=3").await;
    let until = write(&admin, "t/e=4 u/log=4").await;
    let later = write(&admin, "t/b=5").await;

    let printed = hearth(&cluster, &format!("kv revert t/ --to {to} --until {until} --yes"));
    let expected = format!(
        "1 transaction undone\n1 key changed\n3 transactions kept whole\n  \
         revision {until}, which also changed u/log\n    t/e: part of this transaction\n  \
         revision {second}\n    t/b: written again by revision {later}, which is kept\n    \
         t/a: part of this transaction\n  \
         revision {first}\n    t/a: written again by revision {second}, which is kept\n"
    );
    let offer = format!("hearth kv revert t/ --to {to} --until {until} --by-key");
    assert_contains(&printed.expect_code(1), [&expected, &offer]);
    assert_eq!(
        contents(&admin).await,
        "hearth/queues/q/job=3 t/a=2 t/b=5 t/c=0 t/d=1 t/e=4 u/log=4"
    );

    revert(&cluster, &format!("--revision {until}"), 0);
    revert(&cluster, &format!("t/d --exact --to {to}"), 1);
    let split = report(&cluster, &format!("t/d --exact --to {to} --by-key"), 0);
    assert_eq!(split["transactions"], json!({"undone": 0, "kept": [], "split": [first]}));
    revert(&cluster, &format!("t/ --revision {first},{second},{later}"), 0);
    assert_eq!(contents(&admin).await, "hearth/queues/q/job=3 t/a=0 t/b=0 t/c=0 t/d=0 t/e=0");
    hearth(&cluster, &format!("kv revert u/ --revision {later}")).expect_code(2);
}

#[tokio::test]
async fn wrong_period_is_corrected_by_another_revert() {
    let (cluster, admin) = start_single_node(&[]).await;
    let early = write(&admin, "a=old b=old").await;
    let right = write(&admin, "a=good b=good").await;
    let late = write(&admin, "a=bad").await;
    let until = write(&admin, "a=worse").await;
    write(&admin, "c=later").await;
    let command = |to| format!("a b c --to {to} --until {until}");

    revert(&cluster, &command(late), 0);
    revert(&cluster, &format!("{} --save early", command(early)), 0);
    assert_eq!(contents(&admin).await, "a=old b=old c=later");
    revert(&cluster, "--undo early", 0);
    assert_eq!(contents(&admin).await, "a=bad b=good c=later");
    revert(&cluster, &command(right), 0);
    assert_eq!(contents(&admin).await, "a=good b=good c=later");
    assert_eq!(revert(&cluster, &command(right), 0), json!({}));
}

/// Each round also reverts an earlier round's period, reverts or undos.
#[tokio::test]
async fn random_reverts_never_change_the_sum_of_the_accounts() {
    const ACCOUNTS: usize = 12;
    const REVERTS_MIN: usize = 10;
    let (cluster, admin) = start_single_node(&[]).await;
    let rng = &mut StdRng::seed_from_u64(seed());
    let accounts = Vec::from_iter((0..ACCOUNTS).map(|n| format!("{}/{n}", ["a", "b"][n % 2])));
    let start =
        write(&admin, &Vec::from_iter(accounts.iter().map(|it| format!("{it}=100"))).join(" "))
            .await;
    let initial = contents(&admin).await;
    let mut files = Vec::new();
    for round in 0..400 {
        // Many reverts keep every transaction, and write nothing.
        if round >= 40 && files.len() >= REVERTS_MIN {
            break;
        }
        for _ in 0..rng.random_range(0..4) {
            let amount = rng.random_range(1..4);
            let [from, to] = [(); 2].map(|()| accounts.choose(rng).unwrap());
            let add = |key, by| json!({"op": "add", "key": key, "by": by});
            admin
                .send_ok("POST v1/txn", json!({"then": [add(from, -amount), add(to, amount)]}))
                .await;
        }
        let current = admin.get_json("v1/kv?limit=1").await.unwrap()["revision"].as_u64().unwrap();
        let to = rng.random_range(start.max(current.saturating_sub(10))..=current);
        let until = rng.random_range(to..=current);
        let arguments = match (rng.random_range(0..8), files.choose(rng)) {
            (0 | 1, Some(file)) => format!("--undo {file}"),
            (2, _) => format!("a/ --to {to} --until {until}"),
            (3, _) if until > start => format!("--revision {until}"),
            _ => format!("a/ b/ --to {to} --until {until}"),
        };
        let printed =
            hearth(&cluster, &format!("kv revert {arguments} --yes --save {round} --timeout 60s"));
        files.extend(cluster.directory().join(round.to_string()).exists().then_some(round));
        let balances = contents(&admin).await;
        let amounts = balances.split(' ').map(|it| it.split_once('=').unwrap().1.parse::<i64>());
        let sum: i64 = amounts.map(Result::unwrap).sum();
        assert_eq!(sum, 100 * ACCOUNTS as i64, "round {round}, {arguments}: {}", printed.stdout);
    }
    assert!(files.len() >= REVERTS_MIN, "only {} reverts wrote something", files.len());
    revert(&cluster, &format!("a/ b/ --to {start}"), 0);
    assert_eq!(contents(&admin).await, initial);
}

/// Runs a revert that stops after it has recorded its first request, and returns its file.
fn interrupt(cluster: &Cluster, arguments: &str) -> String {
    let stopped = hearth(cluster, &format!("kv revert {arguments} --yes --fence gone/1"));
    let (_, rest) = stopped.stderr.split_once("--resume ").unwrap();
    rest.split_whitespace().next().unwrap().to_owned()
}

#[tokio::test]
async fn repeated_command_resumes_from_its_file() {
    let (cluster, admin) = start_single_node(&[]).await;
    let to = write(&admin, "a1=good a2=good a3=good a4=good").await;
    write(&admin, "a1 a2=bad").await;
    write(&admin, "a3=bad a5=bad").await;
    let file = cluster.directory().join(interrupt(&cluster, &format!("a --to {to}")));
    fs::write(&file, fs::read_to_string(&file).unwrap() + r#"{"sent":1"#).unwrap();
    write(&admin, "a4=later a5=later").await;
    admin.compact().await.unwrap();

    let counts = revert(&cluster, &format!("a --to {to}"), 1);
    assert_eq!(counts, json!({"restored": 1, "changed": 1, "kept": 2}));
    write(&admin, "a1").await;
    revert(&cluster, &format!("--resume {}", file.display()), 1);
    assert_eq!(contents(&admin).await, "a2=good a3=bad a4=later a5=later");
}

#[tokio::test]
async fn write_whose_response_was_lost_is_recognized_and_can_be_undone() {
    let (cluster, admin) = start_single_node(&[]).await;
    let to = write(&admin, "a1=good a2=good").await;
    write(&admin, "a1 a2=bad a3=bad").await;
    let file = interrupt(&cluster, &format!("a --to {to}"));
    write(&admin, "a1=good a2=good a3").await;
    write(&admin, "a2=later").await;
    let counts = revert(&cluster, &format!("--resume {file}"), 0);
    assert_eq!(counts, json!({"restored": 1, "changed": 1, "removed": 1}));
    revert(&cluster, &format!("--undo {file}"), 1);
    revert(&cluster, &format!("--undo {file} --by-key"), 0);
    assert_eq!(contents(&admin).await, "a2=later a3=bad");
    hearth(&cluster, &format!("kv revert --resume {file}")).expect_error(["has been undone"]);
}

#[tokio::test]
async fn large_transaction_that_a_client_interrupts_is_taken_back() {
    let (cluster, admin) = start_single_node(&[]).await;
    fill_table(&admin, 1200).await;
    let deleted = admin.send_ok("DELETE v1/kv?prefix=t/", "").await["revision"].take();
    let file = interrupt(&cluster, &format!("t/ --revision {deleted}"));
    // This stands for the first request, whose response was lost.
    let saved = fs::read_to_string(cluster.directory().join(&file)).unwrap();
    let sent: Value = saved.lines().last().unwrap().parse().unwrap();
    let sent = sent["sending"]["edits"].as_array().unwrap().iter().map(|n| n.as_u64().unwrap());
    let sent = BTreeSet::from_iter(sent);
    let rows = sent.iter().map(|n| format!(r#"t/{n:04}={{"n":{n}}}"#));
    write(&admin, &Vec::from_iter(rows).join(" ")).await;
    let later = format!("t/{:04}=later", (0..1200).find(|n| !sent.contains(n)).unwrap());
    write(&admin, &later).await;

    revert(&cluster, &format!("--resume {file}"), 1);
    assert_eq!(contents(&admin).await, later);
}

#[tokio::test]
async fn value_that_a_session_overwrote_or_a_client_brought_back_is_not_overlooked() {
    let (cluster, admin) = start_single_node(&[]).await;
    let session = admin.open_session().await;
    let to = write(&admin, "a=good").await;
    admin.request_ok(&format!("PUT v1/kv/a?session={session}"), "bad").await.unwrap();
    admin.request_ok(&format!("DELETE v1/sessions/{session}"), "").await.unwrap();
    let until = write(&admin, "a2=bad").await;
    let arguments = format!("a --to {to} --until {until}");
    revert(&cluster, &arguments, 0);
    assert_eq!(contents(&admin).await, "a=good");

    write(&admin, "a2=bad").await;
    revert(&cluster, &arguments, 1);
}

#[tokio::test]
async fn key_that_is_deleted_again_before_a_resumption_is_not_restored() {
    let (cluster, admin) = start_single_node(&[]).await;
    let to = write(&admin, "a=good").await;
    write(&admin, "a").await;
    let file = interrupt(&cluster, &format!("a --to {to}"));
    write(&admin, "a=later").await;
    write(&admin, "a").await;
    revert(&cluster, &format!("--resume {file}"), 1);
    assert_eq!(contents(&admin).await, "");
}

#[tokio::test]
async fn abandoned_or_undone_revert_is_not_resumed() {
    let (cluster, admin) = start_single_node(&[]).await;
    let to = write(&admin, "a1=good a2=good").await;
    write(&admin, "a1=bad").await;
    let command = format!("kv revert a --to {to} --yes");
    let name = &interrupt(&cluster, &format!("a --to {to}"));
    let file = fs::File::open(cluster.directory().join(name)).unwrap();
    file.set_modified(std::time::UNIX_EPOCH).unwrap();
    write(&admin, "a2=bad").await;
    hearth(&cluster, &command).expect_error(["left unfinished", name]);

    // The undo has nothing to write, but must still cancel the plan.
    revert(&cluster, &format!("--undo {name}"), 0);
    hearth(&cluster, &command).expect_code(0);
    assert_eq!(contents(&admin).await, "a1=good a2=good");
}

#[tokio::test]
async fn reverts_swapped_and_shifted_unique_values_and_reports_taken_ones() {
    let (cluster, admin) = start_single_node(&[]).await;
    create_unique_index(&admin).await;
    let rows = |values: &[u8]| {
        let rows = values.iter().enumerate().map(|(i, n)| format!(r#"t/{i}={{"n":{n}}}"#));
        Vec::from_iter(rows).join(" ")
    };
    let to = write(&admin, &rows(&[1, 2, 11, 12, 13, 20])).await;
    let until = write(&admin, &rows(&[2, 1, 10, 11, 12, 21, 13])).await;
    write(&admin, r#"t/later={"n":20}"#).await;

    let arguments = format!("t/ --to {to} --until {until}");
    assert_eq!(revert(&cluster, &arguments, 1), json!({"duplicate": 7}));
    let counts = revert(&cluster, &format!("{arguments} --by-key --save saved"), 1);
    assert_eq!(counts, json!({"changed": 5, "removed": 1, "duplicate": 1}));
    write(&admin, "t/later").await;
    revert(&cluster, "--resume saved", 0);
    assert_eq!(contents(&admin).await, rows(&[1, 2, 11, 12, 13, 20]));
}

#[tokio::test]
async fn deleted_table_with_one_resold_value_is_kept_whole_or_restored_by_key() {
    let (cluster, admin) = start_single_node(&[]).await;
    create_unique_index(&admin).await;
    fill_table(&admin, 2500).await;
    let deleted = admin.send_ok("DELETE v1/kv?prefix=t/", "").await["revision"].take();
    // Whichever end the revert starts at, it writes a request before it meets this row.
    write(&admin, r#"t/resold={"n":1250}"#).await;
    let count = async || admin.get_json("v1/kv?limit=1&count=true").await.unwrap()["count"].take();

    let kept = report(&cluster, &format!("t/ --revision {deleted}"), 1);
    assert_eq!((&kept["transactions"]["kept"], count().await), (&json!([deleted]), json!(1)));
    let counts = revert(&cluster, &format!("t/ --revision {deleted} --by-key"), 1);
    assert_eq!((counts, count().await), (json!({"restored": 2499, "duplicate": 1}), json!(2500)));
}

#[tokio::test]
async fn changes_are_listed_by_transaction_and_counted_by_table() {
    let (cluster, admin) = start_single_node(&[]).await;
    let since = write(&admin, r#"users/ann={"age":30,"city":"Oslo"} users/bob=1"#).await;
    let bad = write(&admin, r#"users/ann={"age":0,"city":"Oslo"} users/bob logs/1=x"#).await;
    write(&admin, "hearth/queues/q/job=1").await;
    revert(&cluster, &format!("--revision {bad}"), 0);

    let listed = hearth(&cluster, &format!("kv changes users/ --since {since}")).expect_code(0);
    let undoes = format!("undoes {bad}\n");
    assert_contains(&listed, ["users/ann  age: 30 -> 0\n", "also changed logs/1\n", &undoes]);
    let lines = |arguments: &str| {
        let printed = stdout(&cluster, &format!("kv changes {arguments} -o json"));
        Vec::from_iter(printed.lines().map(|line| line.parse::<Value>().unwrap()))
    };
    let changes = lines(&format!("--since {since} --until {}", bad + 1));
    let outline = changes.iter().map(|it| json!([it["key"], it["event"], it["fields"]]));
    let expected = json!([
        ["users/ann", "update", ["age"]],
        ["users/bob", "delete", null],
        ["logs/1", "create", null]
    ]);
    assert_eq!(Value::from_iter(outline), expected);

    // A history that is shorter than the period is listed in full.
    admin.send_ok("POST v1/compact", json!({"revision": since})).await;
    let counts = lines("users/ --since 1h --summary");
    let sum = |name: &str| counts.iter().map(|count| count[name].as_u64().unwrap()).sum::<u64>();
    assert_eq!(["transactions", "created", "updated", "deleted"].map(sum), [2, 1, 2, 1]);
    assert!(counts.iter().all(|count| count["table"] == "users/"), "{counts:?}");

    // The put that the history of a key ends with is readable, even before the oldest revision.
    let put = write(&admin, "old=good").await;
    write(&admin, "other=1").await;
    admin.compact().await.unwrap();
    write(&admin, "old=bad").await;
    assert_eq!(stdout(&cluster, &format!("kv get old --revision {put}")), "good");
    hearth(&cluster, &format!("kv get old --revision {}", put - 1)).expect_code(5);
}

#[tokio::test]
async fn token_for_one_prefix_reverts_it_and_learns_no_other_key() {
    let (cluster, admin) = start_single_node(&[]).await;
    let to = write(&admin, "app/a=good").await;
    write(&admin, "app/a=bad").await;
    write(&admin, "app/b=bad secret/name=1").await;
    let created = json!({"name": "app", "role": "write", "prefixes": ["app/"]});
    let token = admin.send_ok("POST v1/tokens", created).await["token"].take();
    let mut command = hearth_command(&cluster, &format!("kv revert app/ --to {to} --yes"));
    let printed = Printed::new(command.env("HEARTH_TOKEN", token.as_str().unwrap()).output());
    let printed = printed.expect_code(1);
    assert_contains(&printed, ["also changed 1 other key", "cannot write hearth/revert"]);
    assert!(!printed.contains("secret"), "{printed}");
    assert_eq!(contents(&admin).await, "app/a=good app/b=bad secret/name=1");
}

#[tokio::test]
async fn recovery_from_the_last_backup_before_a_time_continues_after_a_duplicate() {
    let (cluster, admin) = start_single_node(&[]).await;
    create_unique_index(&admin).await;
    fill_table(&admin, 1500).await;
    hearth(&cluster, "backup save z.backup").expect_code(0);
    admin.send_ok("DELETE v1/kv?prefix=t/", "").await;
    write(&admin, r#"t/new={"n":7}"#).await;
    let late = hearth(&cluster, "backup save a.backup -o json").expect_json(0);

    let listed = stdout(&cluster, "backup list .");
    let paths = listed.lines().skip(1).map(|line| line.rsplit(' ').next().unwrap());
    assert_eq!(Vec::from_iter(paths), ["./z.backup", "./a.backup"]);
    hearth(&cluster, "backup export . --prefix t/ --before 2001-01-01T00:00:00Z")
        .expect_error(["no backup from before"]);
    let time = std::time::UNIX_EPOCH + Duration::from_millis(late["time_ms"].as_u64().unwrap());
    let time = humantime::format_rfc3339_millis(time);
    let exported = stdout(&cluster, &format!("backup export . --prefix t/ --before {time}"));
    fs::write(cluster.directory().join("rows"), exported).unwrap();

    let imported = hearth(&cluster, "kv import --skip-existing rows").expect_code(1);
    let refusal = r#""t/0007" was refused: "t/new" has the same value"#;
    assert_contains(&imported, ["1499 keys set, 1 refused", refusal]);
}

#[tokio::test]
async fn preserves_metadata_and_skips_sessions_queues_and_expired_keys() {
    let (cluster, admin) = start_single_node(&[]).await;
    let session = admin.open_session().await;
    for chunk in 0..2 {
        write(&admin, &Vec::from_iter((0..600).map(|i| format!("k/{chunk}/{i}=v"))).join(" "))
            .await;
    }
    let puts = json!({"then": [
        {"op": "put", "key": "k/typed", "value": "AP8=", "content_type": "a/b", "ttl": "1h"},
        {"op": "put", "key": "k/expired", "text": "", "ttl": "1ms"},
        {"op": "put", "key": "k/session", "text": "", "session": session},
    ]});
    let to = admin.send_ok("POST v1/txn", puts).await["revision"].take();
    hearth(&cluster, "kv delete --prefix k/ --yes").expect_code(0);
    write(&admin, "hearth/queues/q/job=1 hearth/schedules/s=1").await;

    // The leading space makes an empty prefix.
    let counts = revert(&cluster, &format!(" --to {to}"), 0);
    assert_eq!([&counts["restored"], &counts["session"]], [1201, 1]);
    hearth(&cluster, "kv get k/expired").expect_code(3);
    let typed = hearth(&cluster, "kv get k/typed -o json").expect_json(0);
    assert_eq!([&typed["value_base64"], &typed["content_type"]], ["AP8=", "a/b"]);
    assert!(typed["expires_in_ms"].as_u64().unwrap() < 3_600_000);
}

#[tokio::test]
async fn web_sessions_are_neither_brought_back_nor_removed() {
    let (cluster, admin) = start_single_node(&[]).await;
    let to = write(&admin, "users/ann=good web_sessions/ann=1").await;
    let bad = write(&admin, "users/ann=bad web_sessions/ann web_sessions_deleted/ann=1").await;
    write(&admin, "web_sessions/bob=1").await;
    let expected = "users/ann=good web_sessions/bob=1 web_sessions_deleted/ann=1";
    for (number, prefixes) in ["users/", "users/ web", ""].into_iter().enumerate() {
        let counts = revert(&cluster, &format!("{prefixes} --to {to} --save {number}"), 0);
        assert_eq!((counts, &*contents(&admin).await), (json!({"changed": 1}), expected));
        revert(&cluster, &format!("--undo {number}"), 0);
    }
    hearth(&cluster, &format!("kv revert web_sessions/ --revision {bad}"))
        .expect_error(["never reverted"]);
}

#[tokio::test]
async fn import_replaces_another_value_only_on_request_and_lists_into_a_pipe_are_complete() {
    let (cluster, admin) = start_single_node(&[]).await;
    let lines = (0..1100).map(|n| json!({"key": format!("k/{n}"), "text": "old"}).to_string());
    fs::write(cluster.directory().join("rows"), Vec::from_iter(lines).join("\n")).unwrap();
    let import = |flags: &str| hearth(&cluster, &format!("kv import rows --timeout 60s{flags}"));
    assert_contains(&import("").expect_code(0), ["1100 keys set"]);
    assert_eq!(stdout(&cluster, "kv list k/ --keys-only").lines().count(), 1100);
    assert_contains(&import("").expect_code(0), ["0 keys set, 1100 already existed"]);

    write(&admin, "k/1=new k/2").await;
    let refusal = r#"line 2: "k/1" was refused: it has another value"#;
    let summary = "1 key set, 1098 already existed, 1 refused";
    assert_contains(&import("").expect_code(1), [refusal, summary]);
    import(" --skip-existing").expect_code(0);
    admin.assert_value("k/1", "new").await;
    import(" --overwrite").expect_code(0);
    admin.assert_value("k/1", "old").await;
}

#[tokio::test]
async fn undoing_a_drop_brings_the_indexes_back_before_the_rows() {
    let (cluster, admin) = start_single_node(&[]).await;
    let entry = r#"hearth/tables/t/={"key":["string"],"columns":["n"]}"#;
    let drop_table = async || {
        hearth(&cluster, "table drop t --yes --force").expect_code(0);
        assert_eq!(contents(&admin).await, "");
        let has_none = async || admin.get_json("v1/indexes").await.unwrap()["items"] == json!([]);
        wait_until("the index is gone", has_none).await;
    };
    create_unique_index(&admin).await;
    // The table is first known only by its index, and then declared.
    for changes in [r#"t/a={"n":1}"#, entry] {
        let to = write(&admin, changes).await;
        let before = contents(&admin).await;
        drop_table().await;
        let arguments = format!("t/ hearth/tables/t/ --to {to}");
        let plan = hearth(&cluster, &format!("kv revert {arguments} --dry-run")).expect_code(0);
        assert_contains(&plan, ["the index t/:unique:n of a dropped table"]);
        assert_eq!(admin.get_json("v1/indexes").await.unwrap()["items"], json!([]));

        let token = json!({"name": format!("writer{to}"), "role": "write"});
        let token = admin.send_ok("POST v1/tokens", token).await["token"].take();
        let mut command = hearth_command(&cluster, &format!("kv revert {arguments} --yes"));
        Printed::new(command.env("HEARTH_TOKEN", token.as_str().unwrap()).output())
            .expect_error(["forbidden"]);
        assert_eq!(contents(&admin).await, "");

        revert(&cluster, &arguments, 0);
        assert_eq!(contents(&admin).await, before);
        let duplicate = admin.send("PUT /v1/kv/t/b", &[], r#"{"n":1}"#).await;
        assert!(duplicate.has_code("duplicate"), "{duplicate}");
    }

    // An index that was dropped on purpose stays dropped.
    let to = admin.revision().await.unwrap();
    hearth(&cluster, "index drop t/:unique:n --yes").expect_code(0);
    drop_table().await;
    revert(&cluster, &format!("t/ hearth/tables/t/ --to {to}"), 0);
    admin.assert_put("t/b", r#"{"n":1}"#).await;
}
