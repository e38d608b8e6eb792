//! `hearth migrate etcd`, with another Hearth cluster's etcd API as the source.

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use hearthdb_etcd_api::proto::{
    EmptyRequest, ImportRequest, KeyValue, LeaseGrantRequest, LeaseKeepAliveRequest,
    LeaseLeasesRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest, NameRequest, WatchCommand,
    WatchCreateRequest, WatchRequest,
};
use hearthdb_etcd_api::{Client, Code, path};
use hearthdb_testkit::etcd_requests::{delete_range, put_request, range};
use hearthdb_testkit::process::{Process, log_tail};
use hearthdb_testkit::{Cluster, Options, binary};
use rustix::process::Signal;

use super::users::{change, enable_users, log_in};
use crate::fixture::{
    Printed, WAIT_TIMEOUT, assert_contains, hearth, hearth_command, start_cluster, wait_for_text,
    wait_until,
};

/// A cluster of one node.
struct Store {
    cluster: Cluster,
    client: Client,
}

impl Store {
    async fn start() -> Self {
        let (cluster, mut clients) = crate::fixture::start_etcd(1).await;
        let client = clients.remove(0);
        Self { cluster, client }
    }

    fn address(&self) -> String {
        self.cluster.node(0).etcd.to_string()
    }

    /// Continues as root, and returns the previous client.
    async fn become_root(&mut self) -> Client {
        let root = log_in(&self.client, "root", "pw").await.unwrap();
        std::mem::replace(&mut self.client, root)
    }

    /// Returns the revision of the write.
    async fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>, lease: i64) -> i64 {
        let request = put_request(key, value, lease);
        let response = self.client.put(request).await.unwrap();
        response.header.unwrap().revision
    }

    async fn delete(&self, key: impl Into<Bytes>) {
        let request = delete_range(key, "");
        self.client.delete_range(request).await.unwrap();
    }

    async fn grant(&self, id: i64, ttl: i64) {
        let request = LeaseGrantRequest { id, ttl };
        self.client.lease_grant(request).await.unwrap();
    }

    async fn revoke(&self, id: i64) {
        let request = LeaseRevokeRequest { id };
        self.client.lease_revoke(request).await.unwrap();
    }

    async fn keys(&self) -> Vec<KeyValue> {
        let request = range("\0", "\0");
        let response = self.client.range(request).await.unwrap();
        assert!(!response.more);
        response.kvs
    }

    /// Returns the ID and the granted TTL of every lease, sorted.
    async fn leases(&self) -> Vec<(i64, i64)> {
        let mut leases = Vec::new();
        let listed = self.client.lease_leases(LeaseLeasesRequest {}).await;
        for id in listed.unwrap().leases.iter().map(|lease| lease.id) {
            let request = LeaseTimeToLiveRequest { id, keys: false };
            let lease = self.client.lease_time_to_live(request).await.unwrap();
            leases.push((id, lease.granted_ttl));
        }
        leases.sort_unstable();
        leases
    }

    async fn assert_equals(&self, source: &Self) {
        let (keys, expected) = (self.keys().await, source.keys().await);
        assert_eq!(keys.len(), expected.len());
        for (entry, expected) in keys.iter().zip(&expected) {
            // Not `assert_eq`, which would print the large value.
            assert!(entry == expected, "{:?} differs", expected.key);
        }
        assert_eq!(self.leases().await, source.leases().await);
    }

    /// Starts a migration from `source` into this cluster, and waits until it follows the source.
    async fn follow(&self, source: &Self) -> Follower {
        self.follow_with(source, "").await
    }

    async fn follow_with(&self, source: &Self, flags: &str) -> Follower {
        let log = self.cluster.directory().join("migrate.log");
        let (from, to) = (source.address(), self.cluster.node(0).http);
        let arguments = format!("migrate etcd --follow --from {from} --endpoints {to} {flags}");
        let arguments: Vec<String> = arguments.split_whitespace().map(str::to_owned).collect();
        let program = binary::hearth().unwrap();
        let process = Process::start_program(&program, &arguments, &[], &log).unwrap();
        wait_for_text(&log, "following the source").await;
        Follower { process, log }
    }
}

/// A running `hearth migrate etcd --follow`.
struct Follower {
    process: Process,
    log: std::path::PathBuf,
}

impl Follower {
    /// Returns the exit code and the output.
    async fn cut_over(mut self) -> (Option<i32>, String) {
        self.process.signal(Signal::TERM).unwrap();
        let status = self.process.wait_exit(WAIT_TIMEOUT).await;
        let text = log_tail(&self.log);
        (status.expect(&text).code(), text)
    }
}

/// Runs `hearth migrate etcd ARGUMENTS` into `target`, without blocking the runtime.
async fn migrate(target: &Cluster, arguments: &str) -> Printed {
    let command = hearth_command(target, &format!("-o json migrate etcd {arguments}"));
    Printed::new(tokio::process::Command::from(command).output().await)
}

#[tokio::test]
async fn copies_keys_leases_and_revisions_and_overwrites_only_on_request() {
    let (source, target) = tokio::join!(Store::start(), Store::start());
    source.grant(-7, 600).await;
    source.grant(8, 900).await;
    source.put(&b"\0"[..], "lowest", 0).await;
    source.put(&b"\xff\0\xfe"[..], &b"\x80\0"[..], -7).await;
    source.put("large", vec![b'x'; 1400 << 10], 0).await;
    source.put("empty", "", 0).await;
    // More than the first page, with some keys in a later version.
    for index in 0..60 {
        source.put(format!("k{}", index % 40), "v", 0).await;
    }
    // The source's revision is then above that of every key.
    let revision = source.put("deleted", "", 0).await + 1;
    source.delete("deleted").await;

    // The first endpoint is down.
    let from = format!("--from 127.0.0.1:1,{}", source.address());
    let summary = migrate(&target.cluster, &from).await.expect_json(0);
    assert_eq!(summary["keys"], 44);
    assert!(summary["copied_revision"].as_i64().unwrap() >= revision);
    target.assert_equals(&source).await;
    assert_eq!(target.leases().await, [(-7, 600), (8, 900)]);
    assert!(target.put("extra", "", 0).await > revision);

    target.put("k1", "changed in the target", 0).await;
    target.grant(9, 600).await;
    source.delete("k2").await;
    source.revoke(-7).await;
    source.grant(-7, 700).await;
    source.put("reused lease", "", -7).await;
    let before = target.keys().await;
    let to = target.address();
    for (arguments, expected) in [
        (from.clone(), "the target is not empty"),
        (format!("{from} --overwrite"), "pass --yes"),
        (format!("--from {to} --overwrite --yes"), "same cluster"),
    ] {
        migrate(&target.cluster, &arguments).await.expect_error([expected]);
    }
    assert!(target.keys().await == before);
    let arguments = format!("{from} --overwrite --yes --to {to}");
    migrate(&target.cluster, &arguments).await.expect_json(0);
    target.assert_equals(&source).await;
}

#[tokio::test]
async fn follows_writes_and_leases_until_the_cut_over() {
    let (source, target) = tokio::join!(Store::start(), Store::start());
    for id in [1, 2] {
        source.grant(id, 600).await;
        source.put(format!("leased{id}"), "", id).await;
    }
    let write = async |round: i64| {
        let lease = 1000 + round;
        source.put(format!("k{}", round % 7), round.to_string(), 0).await;
        source.delete(format!("k{}", round % 5)).await;
        source.grant(lease, 600).await;
        source.put(format!("short{round}"), "", lease).await;
        source.revoke(lease).await;
    };
    let writes = async {
        for round in 0..20 {
            write(round).await;
        }
    };
    let (follower, ()) = tokio::join!(target.follow(&source), writes);

    // These keys arrive after their leases have ended.
    follower.process.pause().unwrap();
    for round in 20..25 {
        write(round).await;
    }
    source.revoke(1).await;
    // The last revision has no event.
    source.grant(3, 800).await;
    // As if the lease had expired in the target.
    target.revoke(2).await;
    follower.process.signal(Signal::CONT).unwrap();

    let (code, text) = follower.cut_over().await;
    assert_eq!(code, Some(0), "{text}");
    assert!(!text.contains("warning"), "{text}");
    target.assert_equals(&source).await;
    assert_eq!(target.leases().await, [(2, 600), (3, 800)]);
    assert!(target.put("next", "", 0).await > source.put("next", "", 0).await);
}

#[tokio::test]
async fn watch_resumes_only_on_request_and_after_the_last_revision() {
    for (flag, unseen, resumes) in
        [("--yes", 0, false), ("--keep-watches", 1, false), ("--keep-watches", 0, true)]
    {
        let (source, target) = tokio::join!(Store::start(), Store::start());
        source.put("a", "", 0).await;
        let last = source.put("b", "", 0).await;
        let arguments = format!("--from {} {flag}", source.address());
        migrate(&target.cluster, &arguments).await.expect_json(0);
        let written = target.put("a", "new", 0).await;

        let create = WatchCommand::Create(WatchCreateRequest {
            key: "a".into(),
            range_end: "z".into(),
            start_revision: last + 1 - unseen,
            ..WatchCreateRequest::default()
        });
        let requests = stream::iter([WatchRequest { request: Some(create) }]);
        let mut responses = target.client.watch(requests.chain(stream::pending())).await.unwrap();
        assert!(responses.message().await.unwrap().unwrap().created);
        let response = responses.message().await.unwrap().unwrap();
        let first = response.events.first().and_then(|event| event.kv.as_ref());
        assert_eq!(
            (response.compact_revision == 0, first.map(|entry| entry.mod_revision)),
            (resumes, resumes.then_some(written)),
            "{flag} {unseen}"
        );
    }
}

#[tokio::test]
async fn users_arrive_before_the_keys_and_a_killed_migration_resumes() {
    let (mut source, mut target) = tokio::join!(Store::start(), Store::start());
    source.put("a", "", 0).await;
    source.grant(7, 600).await;
    enable_users(&source.client).await;
    source.become_root().await;
    let from = format!("--from {} --from-user root:pw", source.address());
    let skipped = migrate(&target.cluster, &format!("{from} --skip-users")).await;
    skipped.expect_error(["--allow-open-target"]);
    assert!(target.keys().await.is_empty());

    let follower = target.follow_with(&source, "--from-user root:pw").await;
    target.client.range(range("a", "")).await.unwrap_err();
    let app = log_in(&target.become_root().await, "app", "pw").await.unwrap();
    assert_eq!(app.range(range("a", "")).await.unwrap().count, 1);
    // The migration created the lease as root, but its holder may be any user.
    let renewal = stream::iter([LeaseKeepAliveRequest { id: 7 }]);
    let renewed = app.lease_keep_alive(renewal).await.unwrap().message().await;
    assert_eq!(renewed.unwrap().unwrap().ttl, 600);

    change(&source.client, path::USER_DELETE, NameRequest { name: "app".into() }).await;
    source.put("a2", "", 0).await;
    wait_until("the new key", async || target.keys().await.len() == 2).await;
    app.range(range("a2", "")).await.unwrap_err();

    drop(follower);
    let resume = format!("{from} --overwrite --yes");
    assert_eq!(migrate(&target.cluster, &resume).await.expect_json(0)["users"], 1);
    target.assert_equals(&source).await;

    change(&source.client, path::AUTH_DISABLE, EmptyRequest {}).await;
    migrate(&target.cluster, &resume).await.expect_error(["the source's users are disabled"]);

    change(&source.client, path::AUTH_ENABLE, EmptyRequest {}).await;
    hearth(&target.cluster, "--user root:pw token create planted --role admin").expect_code(0);
    target.become_root().await;
    change(&target.client, path::AUTH_DISABLE, EmptyRequest {}).await;
    migrate(&target.cluster, &resume).await.expect_error(["is open and has API tokens"]);
}

#[tokio::test]
async fn users_that_are_enabled_during_the_migration_protect_later_keys() {
    let (mut source, mut target, skipping) =
        tokio::join!(Store::start(), Store::start(), Store::start());
    let follower = target.follow_with(&source, "--from-user root:pw").await;
    let skipper = skipping.follow_with(&source, "--from-user root:pw --skip-users").await;
    enable_users(&source.client).await;
    source.become_root().await;
    source.put("private", "", 0).await;
    wait_until("the users", async || {
        let response = target.client.range(range("private", "")).await;
        response.inspect(|response| assert_eq!(response.count, 0)).is_err()
    })
    .await;
    let (code, text) = follower.cut_over().await;
    assert_eq!(code, Some(0), "{text}");
    target.become_root().await;
    target.assert_equals(&source).await;

    wait_for_text(&skipper.log, "--allow-open-target").await;
    assert!(skipping.keys().await.is_empty());
}

#[tokio::test]
async fn fails_while_the_source_has_a_writer() {
    let (source, target) = tokio::join!(Store::start(), Store::start());
    let writes = futures_util::future::join_all((0..8).map(async |_| {
        loop {
            source.put("busy", "", 0).await;
        }
    }));
    let from = format!("--from {} --overwrite --yes", source.address());
    let fail = crate::fixture::retry(async |_| {
        let printed = migrate(&target.cluster, &from).await;
        anyhow::ensure!(!printed.stdout.contains("keys"), "no write overlapped the copy");
        printed.expect_error(["busy", "was written after the copy"]);
        Ok(())
    });
    tokio::select! {
        () = fail => {}
        _ = writes => unreachable!(),
    };
}

#[tokio::test]
async fn quota_is_checked_before_the_first_change() {
    let options = super::server::single_node(&["--storage-data-bytes-max=2MiB"]);
    let (source, (target, clients)) =
        tokio::join!(Store::start(), crate::fixture::start_etcd_with(options));
    for key in ["a", "b", "c"] {
        source.put(key, vec![0; 1 << 20], 0).await;
    }
    let printed = migrate(&target, &format!("--from {}", source.address())).await;
    printed.expect_error(["3145731 bytes of data", "Nothing was changed"]);
    assert_eq!(clients[0].range(range("a", "")).await.unwrap().header.unwrap().revision, 1);
}

#[tokio::test]
async fn verification_names_the_keys_that_differ() {
    let (source, target) = tokio::join!(Store::start(), Store::start());
    for key in ["a", "b", "c"] {
        source.put(key, "v", 0).await;
    }
    let follower = target.follow(&source).await;
    target.delete("a").await;
    target.put("b", "v", 0).await;
    target.put("d", "v", 0).await;
    let (code, text) = follower.cut_over().await;
    assert_eq!(code, Some(1), "{text}");
    let expected = "3 keys: \"a\" (missing from the target), \
        \"b\" (different revision or version), \"d\" (not in the source)";
    assert_contains(&text, [expected]);
}

#[tokio::test]
async fn target_without_the_etcd_api_is_refused() {
    let target = start_cluster(Options::new(1)).await;
    migrate(&target, "--from 127.0.0.1:1").await.expect_error(["--etcd-listen"]);
}

#[tokio::test]
async fn invalid_imports_change_nothing() {
    type Edit = fn(&mut ImportRequest);
    let cases: [Edit; 10] = [
        |request| request.revision_max = -1,
        |request| request.revision_min = -1,
        |request| request.revision_min = i64::MAX,
        |request| request.puts[0].create_revision = 8,
        |request| request.puts[0].version = 0,
        |request| request.puts[0].key = "\0hearth/x".into(),
        // Valid only without another key.
        |request| request.puts[0].value = vec![0; 1 << 20].into(),
        |request| request.deletes.push("k".into()),
        |request| request.deletes.push("".into()),
        |request| request.deletes = (0..1000).map(|i| format!("d{i}").into()).collect(),
    ];
    let valid = ImportRequest {
        revision_min: 1000,
        revision_max: 1000,
        puts: vec![KeyValue {
            key: "k".into(),
            create_revision: 5,
            mod_revision: 7,
            version: 2,
            ..KeyValue::default()
        }],
        deletes: vec!["d".into()],
        keep_watches: false,
    };
    let store = Store::start().await;
    for (index, edit) in cases.into_iter().enumerate() {
        let mut request = valid.clone();
        edit(&mut request);
        let status = store.client.import(request).await.unwrap_err();
        assert_eq!(status.code(), Code::InvalidArgument, "{index}: {status}");
    }
    assert!(store.keys().await.is_empty());
    store.client.import(valid.clone()).await.unwrap();
    // A delayed attempt is fenced by the import that was acknowledged.
    let mut delayed = valid.clone();
    delayed.puts[0].value = "old".into();
    let status = store.client.import(delayed).await.unwrap_err();
    assert_eq!(status.code(), Code::Aborted, "{status}");
    assert_eq!(store.keys().await, valid.puts);
}
