//! What every command asks for and prints, in `transcript.txt`.

use std::io;

use serde_json::json;

use super::change::show_before_question;
use crate::commands::output::{Format, Output};
use crate::commands::tests::Transcript;
use crate::membership::Changed;
use crate::responder::{Reply, answer, json as reply};

/// Members as `n1 voter`, `n3 voter silent`; the first one leads.
fn composition(members: &[&str]) -> serde_json::Value {
    let member = |text: &&str| {
        let mut words = text.split(' ');
        let (name, role) = (words.next().unwrap(), words.next().unwrap());
        let id: u64 = name[1..].parse().unwrap();
        json!({"id": id, "name": name, "role": role, "reachable": words.next().is_none()})
    };
    let voters = members.iter().filter(|text| text.contains("voter"));
    let silent = voters.clone().filter(|text| text.contains("silent")).count();
    let quorum = voters.clone().count() / 2 + 1;
    json!({
        "leader": members[0].split(' ').next(),
        "quorum": quorum,
        "failures_left": (voters.count() - silent).saturating_sub(quorum),
        "members": members.iter().map(member).collect::<Vec<_>>(),
    })
}

fn changed(change: &str, before: &[&str], after: &[&str]) -> Reply {
    reply(&made(change, before, after).to_string())
}

fn made(change: &str, before: &[&str], after: &[&str]) -> serde_json::Value {
    let (before, after) = (composition(before), composition(after));
    json!({"change": change, "dry_run": false, "revision": 7, "before": before, "after": after})
}

fn refused(code: &str, detail: &str, risk: Option<&str>) -> Reply {
    let body = json!({"title": "The change is refused", "code": code, "detail": detail, "retryable": false,
        "outcome": "not_applied", "request_id": "r1"});
    match (answer("409 Conflict", "application/problem+json", &body.to_string()), risk) {
        (Reply::Answer(status, mut headers, body), Some(risk)) => {
            headers.push(format!("Hearth-Risk: {risk}"));
            Reply::Answer(status, headers, body)
        }
        (reply, _) => reply,
    }
}

fn status(level: u16, knows: &[Option<u16>], host: &str) -> Reply {
    let member = |(knows, id): (&Option<u16>, u64)| {
        json!({"id": id, "name": format!("n{id}"), "role": "voter", "awaited": false, "state": "follower",
            "peer": format!("{host}{id}:7080"), "version": knows.map(|_| "0.1.0"), "level_max": knows})
    };
    let members: Vec<_> = knows.iter().zip(1..).map(member).collect();
    let cluster = json!({"cluster_id": "ab", "node": "n1", "leader": "n1", "term": 1, "revision": 9, "level": level,
        "changing": false, "members": members});
    reply(&cluster.to_string())
}

/// What a node of `hearthd dev` answers; the last one has most of the log.
fn dev() -> Reply {
    let member = |id: u16| {
        json!({"id": id, "name": format!("n{id}"), "role": "voter", "awaited": false, "state": "follower", "last_log_index": id,
            "peer": format!("127.0.0.1:{}", 7079 + id), "http": format!("127.0.0.1:{}", 8079 + id)})
    };
    let members = [1, 2, 3].map(member);
    let cluster = json!({"cluster_id": "ab", "node": "n1", "leader": "n1", "term": 1, "revision": 9, "level": 5,
        "changing": false, "members": members});
    reply(&cluster.to_string())
}

/// Command lines, and what the cluster answers to each.
fn cases() -> Vec<(&'static str, Vec<Reply>)> {
    let three = ["n1 voter", "n2 voter", "n3 voter"];
    let with_fourth = ["n1 voter", "n2 voter", "n3 voter", "n4 learner silent"];
    let all = [Some(5); 3];
    vec![
        (
            "add n4 --peer host4:7080 --yes",
            vec![changed("add n4", &three, &with_fourth), status(5, &all, "host")],
        ),
        (
            "add n4 --peer host4:7080 --http host4:80 --learner --yes -o json",
            vec![changed("add n4", &three, &with_fourth), status(5, &all, "host")],
        ),
        ("add n4 --peer 127.0.0.1:7083 --yes", vec![changed("add n4", &three, &with_fourth), dev()]),
        ("add n4 --peer host4:7080 --yes", vec![changed("add n4", &three, &with_fourth), dev()]),
        (
            "replace n3 n4 --peer 127.0.0.4:7080 --yes",
            vec![changed("replace n3 by n4", &three, &with_fourth), status(5, &all, "127.0.0.")],
        ),
        (
            "remove n3 --yes",
            vec![changed("remove n3", &["n1 voter", "n2 voter", "n3 voter silent"], &three[..2])],
        ),
        ("remove n3 --dry-run", vec![changed("remove n3", &three, &three[..2])]),
        ("remove n3 --dry-run -o json", vec![changed("remove n3", &three[..1], &three[..1])]),
        ("remove n3", vec![]),
        (
            "remove n2 --yes",
            vec![refused(
                "risky_change",
                "n3 does not answer, and this takes away a voter that does",
                Some("quorum"),
            )],
        ),
        (
            "remove n2 --force quorum --yes",
            vec![changed("remove n2", &three, &["n1 voter", "n3 voter silent"])],
        ),
        ("remove n9 --yes", vec![refused("member_not_found", "there is no member n9", None)]),
        ("remove n2 --yes", vec![Reply::Close]),
        ("promote n3 --yes", vec![changed("promote n3", &["n1 voter", "n2 voter", "n3 learner"], &three)]),
        (
            "promote n4 --yes",
            vec![changed(
                "promote n4",
                &["n1 voter", "n2 voter", "n3 voter", "n4 learner"],
                &["n1 voter", "n2 voter", "n3 voter", "n4 voter"],
            )],
        ),
        ("promote n3 --yes", vec![refused("not_caught_up", "n3 lacks 5000 entries of the log", None)]),
        (
            "promote n3 --yes",
            vec![refused("change_underway", "another change of the members is being made: add n4", None)],
        ),
        ("demote n3 --yes", vec![changed("demote n3", &three, &["n1 voter", "n2 voter", "n3 learner"])]),
        (
            "transfer n2 --yes",
            vec![changed("transfer leadership to n2", &three, &["n2 voter", "n1 voter", "n3 voter"])],
        ),
        (
            "transfer --yes",
            vec![changed("transfer leadership to n3", &three, &["n3 voter", "n1 voter", "n2 voter"])],
        ),
        (
            "transfer --dry-run",
            vec![dev(), changed("transfer leadership to n3", &three, &["n3 voter", "n1 voter", "n2 voter"])],
        ),
        (
            "update-address n3 --peer host9:7080 --yes",
            vec![changed("update the address of n3", &three, &three)],
        ),
        ("upgrade", vec![status(4, &all, "host"), changed("upgrade", &three, &three)]),
        (
            "upgrade",
            vec![
                status(4, &[Some(5), Some(4), None], "host"),
                refused("level_too_low", "n2, n3 does not answer, or runs an earlier release", None),
            ],
        ),
        (
            "upgrade -o json",
            vec![
                status(5, &[Some(5)], "host"),
                refused("pointless_change", "the cluster is at level 5, the newest there is", None),
            ],
        ),
        ("upgrade --commit --yes", vec![changed("upgrade", &three, &three)]),
        ("upgrade --commit --yes", vec![refused("pointless_change", "the cluster is at level 5", None)]),
    ]
}

#[tokio::test]
async fn every_table_and_refusal_is_as_written() {
    let mut transcript = Transcript::default();
    for (line, replies) in cases() {
        transcript.add(&format!("cluster {line}"), replies).await;
    }
    transcript.compare("cluster/transcript.txt", include_str!("transcript.txt"));
}

#[test]
fn who_is_asked_sees_what_for_and_a_program_only_the_result() {
    let planned = made("remove n3", &["n1 voter", "n2 voter", "n3 voter"], &["n1 voter", "n2 voter"]);
    let planned: Changed = serde_json::from_value(planned).unwrap();
    for (format, is_on_stdout) in [(Format::Table, true), (Format::Json, false)] {
        let (mut stdout, mut stderr) = (Vec::new(), Vec::new());
        let mut output = Output::to_writers(format, &mut stdout, io::sink());
        show_before_question(&planned, &mut output, &mut stderr).unwrap();
        drop(output);
        let (shown, other) = if is_on_stdout { (stdout, stderr) } else { (stderr, stdout) };
        assert!(shown.starts_with(b"NODE ") && other.is_empty(), "{format:?}");
    }
}
