//! Compares the requests and output of every `hearth cluster` command with `transcript.txt`.

use std::io;

use hearth_client::membership::MembershipChangeResponse;
use hearth_client::mock_server::{Reply, cluster_reply, json as reply, text_reply};
use serde_json::json;

use super::change::print_preview;
use crate::commands::tests::Transcript;
use crate::support::output::{Format, Output};

/// Builds a membership from entries such as `n1 voter` or `n3 voter unreachable`. The first entry
/// is the leader.
fn membership_json(members: &[&str]) -> serde_json::Value {
    let member = |text: &&str| {
        let mut words = text.split(' ');
        let (name, role) = (words.next().unwrap(), words.next().unwrap());
        let id: u64 = name[1..].parse().unwrap();
        json!({"id": id, "name": name, "role": role, "reachable": words.next().is_none()})
    };
    let voters = members.iter().filter(|text| text.contains("voter"));
    let unreachable = voters.clone().filter(|text| text.contains("unreachable")).count();
    let quorum = voters.clone().count() / 2 + 1;
    json!({
        "leader": members[0].split(' ').next(),
        "quorum": quorum,
        "failures_left": (voters.count() - unreachable).saturating_sub(quorum),
        "members": members.iter().map(member).collect::<Vec<_>>(),
    })
}

fn change_reply(change: &str, before: &[&str], after: &[&str]) -> Reply {
    reply(&change_json(change, before, after).to_string())
}

fn change_json(change: &str, before: &[&str], after: &[&str]) -> serde_json::Value {
    let (before, after) = (membership_json(before), membership_json(after));
    json!({"change": change, "dry_run": false, "log_index": 7, "before": before, "after": after})
}

fn rejection(code: &str, detail: &str) -> Reply {
    let body = json!({"title": "Membership change rejected", "code": code, "detail": detail,
        "request_id": "r1"});
    text_reply(409, "application/problem+json", &body.to_string())
}

fn status_reply(level: u16, levels: &[Option<u16>], host: &str) -> Reply {
    let member = |(level, id): (&Option<u16>, u64)| {
        json!({"peer": format!("{host}{id}:7080"), "version": level.map(|_| "0.1.0"),
            "level_max": level})
    };
    let members: Vec<_> = levels.iter().zip(1..).map(member).collect();
    cluster_reply(json!({"level": level, "members": members}))
}

/// Returns the status of a `hearthd dev` cluster in which the last member has the longest log.
fn dev_status() -> Reply {
    let members = [1, 2, 3].map(|id: u16| {
        json!({"last_log_index": id, "peer": format!("127.0.0.1:{}", 7079 + id),
            "http": format!("127.0.0.1:{}", 8079 + id)})
    });
    cluster_reply(json!({"members": members}))
}

const THREE: [&str; 3] = ["n1 voter", "n2 voter", "n3 voter"];
const LEVELS: [Option<u16>; 3] = [Some(11); 3];

/// Command lines, each with its scripted responses.
type Cases = Vec<(&'static str, Vec<Reply>)>;

fn rejected(code: &str, detail: &str) -> Vec<Reply> {
    vec![rejection(code, detail)]
}

fn add_and_remove_cases() -> Cases {
    let four = ["n1 voter", "n2 voter", "n3 voter", "n4 learner unreachable"];
    let add = |status| vec![change_reply("add n4", &THREE, &four), status];
    let replace = change_reply("replace n3 by n4", &THREE, &four);
    let remove = |before: &[&str], after: &[&str]| vec![change_reply("remove n3", before, after)];
    let risk = "n3 is unreachable, and this change removes a reachable voter";
    let forced = change_reply("remove n2", &THREE, &["n1 voter", "n3 voter unreachable"]);
    vec![
        ("add n4 --peer host4:7080 --yes", add(status_reply(10, &LEVELS, "host"))),
        (
            "add n4 --peer host4:7080 --http host4:80 --learner --yes -o json",
            add(status_reply(10, &LEVELS, "host")),
        ),
        ("add n4 --peer 127.0.0.1:7083 --yes", add(dev_status())),
        ("add n4 --peer host4:7080 --yes", add(dev_status())),
        (
            "replace n3 n4 --peer 127.0.0.4:7080 --yes",
            vec![replace, status_reply(10, &LEVELS, "127.0.0.")],
        ),
        ("remove n3 --yes", remove(&["n1 voter", "n2 voter", "n3 voter unreachable"], &THREE[..2])),
        ("remove n3 --dry-run", remove(&THREE, &THREE[..2])),
        ("remove n3 --dry-run -o json", remove(&THREE[..1], &THREE[..1])),
        ("remove n3", vec![]),
        (
            "remove n2 --yes",
            vec![rejection("risky_change", risk).with_header("Hearth-Risk: quorum")],
        ),
        ("remove n2 --force quorum --yes", vec![forced]),
        ("remove n9 --yes", rejected("member_not_found", "member n9 not found")),
        ("remove n2 --yes", vec![Reply::Close]),
    ]
}

fn role_and_upgrade_cases() -> Cases {
    let learner = ["n1 voter", "n2 voter", "n3 learner"];
    let four = |last| ["n1 voter", "n2 voter", "n3 voter", last];
    let transfer = |to, after: [&str; 3]| {
        change_reply(&format!("transfer leadership to {to}"), &THREE, &after)
    };
    let to_n3 = transfer("n3", ["n3 voter", "n1 voter", "n2 voter"]);
    let upgraded = change_reply("upgrade", &THREE, &THREE);
    let outdated = rejection("level_too_low", "n2, n3: unreachable or running an older release");
    let latest = |level| {
        rejection(
            "pointless_change",
            &format!("the cluster is already at the latest feature level, {level}"),
        )
    };
    let with_next_level = |levels: [Option<u16>; 3]| status_reply(13, &levels, "host");
    let with_old_leader = || vec![with_next_level([Some(13), Some(14), Some(14)]), latest(13)];
    vec![
        ("promote n3 --yes", vec![change_reply("promote n3", &learner, &THREE)]),
        (
            "promote n4 --yes",
            vec![change_reply("promote n4", &four("n4 learner"), &four("n4 voter"))],
        ),
        ("promote n3 --yes", rejected("not_caught_up", "n3 lags by 5000 log entries")),
        (
            "promote n3 --yes",
            rejected("change_underway", "another membership change is in progress: add n4"),
        ),
        ("demote n3 --yes", vec![change_reply("demote n3", &THREE, &learner)]),
        ("transfer n2 --yes", vec![transfer("n2", ["n2 voter", "n1 voter", "n3 voter"])]),
        ("transfer --yes", vec![to_n3.clone()]),
        ("transfer --dry-run", vec![dev_status(), to_n3]),
        (
            "update-address n3 --peer host9:7080 --yes",
            vec![change_reply("update the address of n3", &THREE, &THREE)],
        ),
        ("upgrade", vec![with_next_level([Some(14); 3]), upgraded.clone()]),
        ("upgrade", vec![with_next_level([Some(14), Some(13), None]), outdated]),
        ("upgrade -o json", vec![status_reply(14, &[Some(14)], "host"), latest(14)]),
        ("upgrade --commit --yes", vec![with_next_level([Some(14); 3]), upgraded]),
        ("upgrade --commit --yes", vec![status_reply(14, &[Some(14); 3], "host"), latest(14)]),
        ("upgrade", with_old_leader()),
        ("upgrade --commit --yes", with_old_leader()),
    ]
}

#[tokio::test]
async fn output_matches_transcript() {
    let mut transcript = Transcript::default();
    for (line, replies) in add_and_remove_cases().into_iter().chain(role_and_upgrade_cases()) {
        transcript.add(&format!("cluster {line}"), replies).await;
    }
    transcript.assert_matches_golden("cluster/transcript.txt");
}

#[test]
fn preview_goes_to_stderr_with_json_output() {
    let planned = change_json("remove n3", &THREE, &THREE[..2]);
    let planned: MembershipChangeResponse = serde_json::from_value(planned).unwrap();
    for (format, is_on_stdout) in [(Format::Table, true), (Format::Json, false)] {
        let (mut stdout, mut stderr) = (Vec::new(), Vec::new());
        let mut output = Output::to_writers(format, &mut stdout, io::sink());
        print_preview(&planned, &mut output, &mut stderr).unwrap();
        drop(output);
        let (preview, other) = if is_on_stdout { (stdout, stderr) } else { (stderr, stdout) };
        assert!(preview.starts_with(b"NODE ") && other.is_empty(), "{format:?}");
    }
}
