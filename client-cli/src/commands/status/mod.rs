//! `hearth status`: lists the members and summarizes the cluster.

mod service;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use hearth_client::client::Client;
use hearth_client::cluster::{
    BackupState, BackupStatus, ClusterStatus, Member, MemberState, Role, RowFailure,
    ScheduleStatus, SearchIndexStatus, TableScan, TableScanState,
};
use hearthdb_model::terminal::{escape_line, quote_path};

use super::health::{ensure_same_cluster, unreachable_cause};
use crate::support::failure::Failure;
use crate::support::next_command::next_command;
use crate::support::output::{Format, Output, RED, YELLOW};
use crate::support::text::{format_size, format_time_ms, shorten};
use crate::support::warning::Warning;

/// How long to wait for the cluster IDs of the other endpoints.
const CLUSTER_ID_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum width of a name in a table. That of a search, and of its backfill, lists all fields and columns.
const NAME_CHARS_MAX: usize = 36;

/// Shows the cluster status as seen by the responding node.
///
/// Prints a table with one row per member and a summary, or the server's JSON response.
#[derive(Debug, clap::Args)]
#[command(after_help = "ROLE   voter: a write needs a majority of the voters\n       learner: \
        replicates all data but does not vote\n       standby: a learner that is promoted when \
        doing so results in an odd number of voters\n\
        STATE  leader, follower, learner, or candidate (campaigning for leadership)\n       \
        quarantined: the member's data is damaged, and it serves no clients\n       \
        unreachable: the queried node cannot reach the member\n       reserved: the member was \
        added but has not joined yet\n\
        HTTP   client address\n\
        LAG    number of log entries that the member has yet to apply\n\n\
        --wide adds more columns, including PEER (peer address), LOG (last log index) and APPLIED \
        (last applied log index). Log indexes are not revisions: one log entry can hold many \
        writes.\n\
        The level in the summary is the cluster's feature level. Raise it with `hearth cluster \
        upgrade` after an upgrade.\n\n\
        Exits with code 1 if there is no quorum, a member is quarantined or has lost values or a \
        damaged history, the node was removed, or the endpoints belong to different clusters. \
        Requests that failed in the last minute, a node that lacks the cluster's local program, an \
        application that is not ready, a paused queue and a queue without a worker are reported, but \
        do not change the exit code.\n\
        With -o json: the response of GET /v1/cluster.")]
pub struct Status {
    /// Show all available columns
    #[arg(long)]
    pub wide: bool,
}

impl Status {
    /// Fetches and prints the cluster status.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let cluster = client.cluster().await?;
        match output.format {
            Format::Json => output.json(&cluster)?,
            Format::Table => self.print_table(&cluster, output)?,
        }
        output.flush()?;
        ensure_same_cluster(client, CLUSTER_ID_TIMEOUT).await?;
        let is_available =
            cluster.removed.is_none() && cluster.reachable_voter_count() >= cluster.quorum;
        let is_damaged = |member: &Member| {
            is_quarantined(member)
                || member.lost_values.or(member.damaged_history_revision).is_some()
        };
        if is_available && !cluster.members.iter().any(is_damaged) {
            Ok(())
        } else {
            Err(Failure::Reported)
        }
    }

    fn print_table(&self, cluster: &ClusterStatus, output: &mut Output<'_>) -> Result<(), Failure> {
        let is_quorum_lost = cluster.reachable_voter_count() < cluster.quorum;
        let members = cluster.members.iter();
        if self.wide {
            output.table(WIDE_HEADER, members.map(|it| wide_row(it, is_quorum_lost)).collect())?;
        } else {
            output.table(HEADER, members.map(|it| row(it, is_quorum_lost)).collect())?;
        }
        for member in cluster.members.iter().filter(|member| !member.awaited) {
            if let Some(error) = &member.error {
                let (Member { name, peer, .. }, cause) = (member, unreachable_cause(member, error));
                output.line(&escape_line(&format!("{name} is unreachable at {peer}: {cause}")))?;
            }
        }
        for warning in cluster.members.iter().filter_map(Warning::of_member) {
            warning.print(output)?;
        }
        for member in cluster.members.iter().filter(|it| is_quarantined(it)) {
            let heading = format!("{} IS QUARANTINED", member.name);
            output.alert(
                RED,
                &heading,
                "its data is damaged. Run `hearth health` for the cause",
            )?;
        }
        for member in &cluster.members {
            let name = &member.name;
            let plural = |count| if count == 1 { "" } else { "s" };
            if let Some(free) = member.disk_free_bytes.filter(|_| member.disk_low) {
                let text = format!("{} is less than storage.disk_free_min", format_size(free));
                output.alert(RED, &format!("{name} IS LOW ON DISK SPACE"), &text)?;
            }
            if let Some(skew_ms) = member.clock_skew_ms {
                let side = if skew_ms > 0 { "ahead of" } else { "behind" };
                let skew = format_whole_seconds(skew_ms.unsigned_abs());
                let text = format!("it is {skew} {side} the other members. Check NTP");
                output.alert(YELLOW, &format!("THE CLOCK OF {name} IS WRONG"), &text)?;
            }
            if let Some(count) = member.repairs {
                let files = format!("{count} damaged file{}", plural(count));
                output.line(&format!("{name} has repaired {files}. Check its disk"))?;
            }
            for path in &member.aside_directories {
                let path = quote_path(path.as_ref());
                output.line(&format!(
                    "{name} keeps its earlier data. When you no longer need it, run there: rm -r {path}"
                ))?;
            }
            if let Some(count) = member.lost_values {
                let heading =
                    format!("{name} HAS {count} LOST VALUE{}", plural(count).to_uppercase());
                let remedy = "no member supplied a copy. Its log names the keys";
                output.alert(RED, &heading, remedy)?;
            }
        }
        print_damaged_histories(&cluster.members, output)?;
        output.line("")?;
        if let Some(reason) = &cluster.removed {
            return output.alert(RED, &format!("{} IS NO LONGER A MEMBER", cluster.node), reason);
        }
        if is_quorum_lost {
            output.alert(RED, "QUORUM LOST", &summary(cluster))?;
        } else {
            output.line(&summary(cluster))?;
        }
        if let Some(line) = describe_applications(cluster) {
            output.line(&escape_line(&line))?;
        }
        service::print(cluster, output)?;
        for node in &cluster.stale_release_nodes {
            let text = "two later ones have started, so it runs no backfill or is not ready. Deploy the newest";
            output.alert(YELLOW, &format!("{node} RUNS A STALE RELEASE"), text)?;
        }
        if let Some(quota) = cluster.quota {
            let data = format_usage(quota.data_bytes, quota.data_bytes_max);
            let memory = format_usage(quota.memory_bytes, quota.memory_bytes_max);
            let mut line = format!("quota: data {data}; memory {memory}");
            if quota.idempotency_bytes_max > 0 {
                let usage = format_usage(quota.idempotency_bytes, quota.idempotency_bytes_max);
                line = format!("{line}; idempotency {usage}");
            }
            output.line(&line)?;
        }
        if let Some(history) = &cluster.history {
            let time = history.oldest_time.as_ref().map(|time| format!("{time}, "));
            let hold = history.hold_ms.map(|ms| format!("; held for {}", format_whole_seconds(ms)));
            output.line(&escape_line(&format!(
                "history: back to {}revision {}; retention {}{}",
                time.unwrap_or_default(),
                history.oldest_revision,
                format_ms(history.retention_ms),
                hold.unwrap_or_default()
            )))?;
            if let Some(shortfall) = history.shortfall_ms.map(format_whole_seconds) {
                let text = format!(
                    "it lacks {shortfall} of its retention. Add disk space, or raise \
                     history.bytes_max"
                );
                output.alert(YELLOW, "THE HISTORY IS SHORT", &text)?;
            }
        }
        if let Some(backup) = &cluster.backup {
            print_backup(backup, output)?;
        }
        for index in &cluster.unready_indexes {
            output.line(&super::index::list::describe(index))?;
        }
        if cluster.changing {
            output.line("a change to the voter set is in progress")?;
        }
        print_table_scans(&cluster.table_scans, output)?;
        print_search_indexes(&cluster.search_indexes, output)?;
        print_jobs(cluster, output)
    }
}

fn print_damaged_histories(members: &[Member], output: &mut Output<'_>) -> Result<(), Failure> {
    let mut revisions = Vec::new();
    for member in members {
        if let Some(revision) = member.damaged_history_revision {
            let text = format!("it cannot read some changes up to revision {revision}");
            output.alert(RED, &format!("THE HISTORY OF {} IS DAMAGED", member.name), &text)?;
            revisions.push(revision);
        }
    }
    let Some(lowest) = revisions.iter().min() else { return Ok(()) };
    let others = members.iter().filter(|it| !it.awaited && it.damaged_history_revision.is_none());
    // Prefer a reachable member.
    let remedy = match others.min_by_key(|member| member.error.is_some()) {
        Some(member) if member.error.is_none() => {
            "a damaged member fetches the history by itself. Its log shows the progress".to_owned()
        }
        Some(member) => format!("start {}, which may have these changes", member.name),
        None => format!(
            "no member is intact. Undo or export what you need, then discard the history before \
             revision {lowest}: {}",
            next_command("hearth kv compact", &[&lowest.to_string()], "")
        ),
    };
    output.line(&escape_line(&remedy))
}

fn print_search_indexes(
    indexes: &[SearchIndexStatus],
    output: &mut Output<'_>,
) -> Result<(), Failure> {
    if indexes.is_empty() {
        return Ok(());
    }
    let row = |index: &SearchIndexStatus| {
        [
            shorten(&index.name, NAME_CHARS_MAX),
            index.node.clone(),
            index.state.to_string(),
            format_number(index.lag_revisions),
            index.rows.to_string(),
            index.skipped_rows.to_string(),
            format_size(index.disk_bytes),
        ]
    };
    output.line("")?;
    let header = ["SEARCH INDEX", "NODE", "STATE", "LAG", "ROWS", "SKIPPED", "SIZE"];
    output.table(header, indexes.iter().map(row).collect())?;
    for SearchIndexStatus { name, node, error, .. } in indexes {
        if let Some(error) = error {
            output.line(&escape_line(&format!("{name} has failed on {node}: {error}")))?;
        }
    }
    Ok(())
}

fn print_table_scans(scans: &[TableScan], output: &mut Output<'_>) -> Result<(), Failure> {
    if scans.is_empty() {
        return Ok(());
    }
    let row = |scan: &TableScan| {
        let rows = scan.rows_done + scan.rows_remaining;
        let state = match scan.state {
            TableScanState::Scanning => {
                format!(
                    "scanning ({}% of {rows})",
                    scan.rows_done.saturating_mul(100) / rows.max(1)
                )
            }
            state => state.to_string(),
        };
        [
            shorten(scan.backfill.as_deref().unwrap_or("(row check)"), NAME_CHARS_MAX),
            scan.table.clone(),
            scan.node.clone(),
            state,
            scan.rows_failed.to_string(),
            format_number(scan.backfill.as_ref().map(|_| scan.rows_changed)),
            format_number(scan.backfill.as_ref().map(|_| scan.rows_unchanged)),
        ]
    };
    output.line("")?;
    let header = ["BACKFILL", "TABLE", "NODE", "STATE", "FAILED", "CHANGED", "LEFT ALONE"];
    output.table(header, scans.iter().map(row).collect())?;
    // Every node fails on the same rows.
    let mut printed = BTreeSet::new();
    for scan in scans {
        for RowFailure { key, error } in &scan.failures {
            if printed.insert((scan.subject(), key)) {
                let line = format!("{} fails for {key}: {error}", scan.subject());
                output.line(&escape_line(&line))?;
            }
        }
    }
    Ok(())
}

fn print_backup(backup: &BackupStatus, output: &mut Output<'_>) -> Result<(), Failure> {
    let last = match (&backup.last_time, &backup.node) {
        (Some(time), Some(node)) => format!("last at {time}, in backup.directory of {node}"),
        (Some(time), None) => format!("last downloaded at {time}"),
        (None, _) if backup.state == BackupState::Pending => "awaiting the first".to_owned(),
        (None, _) => "no reachable member knows of one".to_owned(),
    };
    let schedule = backup.interval_ms.map(|ms| format!("; scheduled every {}", format_ms(ms)));
    let text = escape_line(&(last + &schedule.unwrap_or_default()));
    match backup.state {
        BackupState::Disabled => {}
        BackupState::Stale | BackupState::None => {
            let or =
                backup.interval_ms.map_or(", or set backup.directory and backup.interval", |_| "");
            output.alert(
                YELLOW,
                "NO RECENT BACKUP",
                &format!("{text}. Run `hearth backup save`{or}"),
            )?;
        }
        _ => output.line(&format!("backup: {text}"))?,
    }
    for node in &backup.failing {
        output.alert(YELLOW, &format!("{node} CANNOT WRITE BACKUPS"), "its log has the cause")?;
    }
    Ok(())
}

fn format_ms(ms: u64) -> String {
    humantime::format_duration(Duration::from_millis(ms)).to_string()
}

fn format_whole_seconds(ms: u64) -> String {
    format_ms(ms.saturating_add(500) / 1000 * 1000)
}

fn print_jobs(cluster: &ClusterStatus, output: &mut Output<'_>) -> Result<(), Failure> {
    if !cluster.singletons.is_empty() {
        let rows = cluster.singletons.iter().map(|singleton| {
            [&singleton.name, singleton.node.as_deref().unwrap_or("NOT RUNNING")].map(str::to_owned)
        });
        output.line("")?;
        output.table(["SINGLETON", "NODE"], rows.collect())?;
    }
    if !cluster.queues.is_empty() {
        output.line("")?;
        super::queue::list::print_table(cluster, output)?;
    } else {
        Warning::of_queues(cluster).iter().try_for_each(|warning| warning.print(output))?;
    }
    if !cluster.schedules.is_empty() {
        output.line("")?;
        let header = ["SCHEDULE", "DEFINITION", "LAST SLOT", "NEXT SLOT"];
        output.table(header, cluster.schedules.iter().map(schedule_row).collect())?;
    }
    Ok(())
}

fn schedule_row(schedule: &ScheduleStatus) -> [String; 4] {
    /// A smaller difference may be a failover, or the skew of the responding node's clock.
    const TOLERANCE_MS: u64 = 60_000;
    let slot = |slot_ms: Option<u64>| slot_ms.and_then(format_time_ms).unwrap_or_else(placeholder);
    let mut next = slot(schedule.next_slot_ms);
    if schedule.overdue_ms >= TOLERANCE_MS {
        next += " (OVERDUE)";
    } else if schedule.ahead_ms >= TOLERANCE_MS {
        next += " (DELAYED BY A WRONG CLOCK)";
    }
    [schedule.name.clone(), schedule.definition.clone(), slot(schedule.last_slot_ms), next]
}

/// Formats a line such as `application notes: 1.0.0 on n1, n2; 1.1.0 on n3`. Returns `None` for
/// `hearthd`, whose version is that of Hearth.
fn describe_applications(cluster: &ClusterStatus) -> Option<String> {
    let running = cluster.members.iter().flat_map(|member| &member.application);
    let mut names = cluster.application.iter().chain(running).peekable();
    let name = *names.peek()?;
    if names.all(|name| name == "hearthd") {
        return None;
    }
    let mut groups = BTreeMap::<_, Vec<&str>>::new();
    for member in &cluster.members {
        if let (Some(own), Some(version)) = (&member.application, &member.application_version) {
            let label = if own == name { version.clone() } else { format!("{own} {version}") };
            groups.entry(label).or_default().push(&member.name);
        }
    }
    let groups = groups.iter().map(|(label, nodes)| format!("{label} on {}", nodes.join(", ")));
    Some(format!("application {name}: {}", Vec::from_iter(groups).join("; ")))
}

fn is_quarantined(member: &Member) -> bool {
    member.state == MemberState::Quarantined
}

const HEADER: [&str; 5] = ["NODE", "ROLE", "STATE", "HTTP", "LAG"];

const WIDE_HEADER: [&str; 14] = [
    "NODE",
    "ID",
    "ROLE",
    "STATE",
    "HTTP",
    "PEER",
    "VERSION",
    "TERM",
    "LOG",
    "APPLIED",
    "LAG",
    "KEYS",
    "DATA",
    "DISK FREE",
];

fn row(member: &Member, is_quorum_lost: bool) -> [String; 5] {
    let state = match member.state {
        _ if member.awaited => "reserved",
        MemberState::Leader if is_quorum_lost => "leader without a quorum",
        state => state_name(state),
    };
    [
        member.name.clone(),
        format_role(member),
        state.to_owned(),
        member.http.clone().unwrap_or_else(placeholder),
        format_number(member.lag),
    ]
}

fn wide_row(member: &Member, is_quorum_lost: bool) -> [String; 14] {
    let [name, role, state, http, lag] = row(member, is_quorum_lost);
    [
        name,
        member.id.to_string(),
        role,
        state,
        http,
        member.peer.clone(),
        member.version.clone().unwrap_or_else(placeholder),
        format_number(member.term),
        format_number(member.last_log_index),
        format_number(member.applied_index),
        lag,
        format_number(member.keys),
        member.data_bytes.map_or_else(placeholder, format_size),
        member.disk_free_bytes.map_or_else(placeholder, format_size),
    ]
}

fn format_number(value: Option<u64>) -> String {
    value.map_or_else(placeholder, |value| value.to_string())
}

/// Formats the usage of a quota, such as `16 MiB of 64 MiB (25%)`.
fn format_usage(bytes: u64, bytes_max: u64) -> String {
    let percent = bytes.saturating_mul(100) / bytes_max.max(1);
    format!("{} of {} ({percent}%)", format_size(bytes), format_size(bytes_max))
}

fn placeholder() -> String {
    "-".to_owned()
}

/// Formats a member's role. A `standby` is a learner that is promoted once it has caught up and the
/// promotion results in an odd number of voters.
fn format_role(member: &Member) -> String {
    let role = match (member.role, member.wanted_role) {
        (Role::Voter, _) => "voter",
        (Role::Learner, Role::Voter) => "standby",
        (Role::Learner, _) => "learner",
        (Role::Unknown, _) => "unknown",
    };
    match &member.replaces {
        Some(old) => format!("{role}, replacing {old}"),
        None => role.to_owned(),
    }
}

fn state_name(state: MemberState) -> &'static str {
    match state {
        MemberState::Leader => "leader",
        MemberState::Follower => "follower",
        MemberState::Candidate => "candidate",
        MemberState::Learner => "learner",
        MemberState::Shutdown => "stopping",
        MemberState::Quarantined => "quarantined",
        MemberState::Unreachable => "unreachable",
        MemberState::Unknown => "unknown",
    }
}

/// Formats a line such as `quorum 2 of 3, 3 voters reachable; leader n2; term 3; revision 123;
/// level 4 (as seen by n1)`.
fn summary(cluster: &ClusterStatus) -> String {
    let (voters, reachable, quorum) =
        (cluster.voter_count(), cluster.reachable_voter_count(), cluster.quorum);
    // The last known leader remains until an election, which needs a quorum.
    let leader = cluster
        .leader
        .as_deref()
        .filter(|_| reachable >= quorum)
        .map_or_else(|| "no leader".to_owned(), |name| format!("leader {name}"));
    escape_line(&format!(
        "quorum {quorum} of {voters}, {reachable} voter{} reachable; {leader}; term {}; revision \
         {}; level {} (as seen by {})",
        if reachable == 1 { "" } else { "s" },
        cluster.term,
        cluster.revision,
        cluster.level,
        cluster.node,
    ))
}
