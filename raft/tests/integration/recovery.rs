//! Data directories with missing or outdated files. The node must either refuse to start and name
//! the problem, or start with its data intact.

use std::assert_matches;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use hearthdb_raft::{
    ClusterOrigin, NewCluster, OpenError, RaftStore, RestorePolicy, StoreOptions, SurvivingNode,
    TokenPolicy, WriteError, rejoin, restore,
};
use hearthdb_state::command::once_key::once_key;
use hearthdb_state::command::op::{Op, Txn, TxnOp};
use hearthdb_state::types::member::Member;
use hearthdb_storage::backup::BackupReader;
use prometheus::Registry;
use tempfile::TempDir;

use crate::setup::{close, listen, metric, single_node_options};

async fn open(data_dir: &Path) -> Result<RaftStore, OpenError> {
    open_with(data_dir, &Registry::new()).await
}

async fn open_with(data_dir: &Path, registry: &Registry) -> Result<RaftStore, OpenError> {
    let (listener, address) = listen().await;
    let options = options(data_dir, &address);
    RaftStore::open(options, listener, registry).await
}

fn options(data_dir: &Path, peer: &str) -> StoreOptions {
    StoreOptions {
        heartbeat_interval: Duration::from_millis(50),
        election_timeout_min: Duration::from_millis(100),
        election_timeout_max: Duration::from_millis(200),
        ..single_node_options(data_dir, peer.to_owned())
    }
}

async fn write(store: &RaftStore, keys: std::ops::Range<usize>) {
    for number in keys {
        let key = format!("k{number}");
        let op = Op::put(key, vec![b'x'; 500]);
        store.write(&op).await.unwrap();
    }
}

/// Lists `dir` recursively, with each directory before its contents.
fn walk(dir: &Path) -> Vec<PathBuf> {
    let mut paths = Vec::new();
    let mut entries: Vec<PathBuf> =
        fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    entries.sort();
    for path in entries {
        paths.push(path.clone());
        if path.is_dir() {
            paths.extend(walk(&path));
        }
    }
    paths
}

fn copy_dir(from: &Path) -> TempDir {
    let copy = TempDir::new().unwrap();
    for path in walk(from).into_iter().filter(|path| !path.ends_with("ballast")) {
        let target = copy.path().join(path.strip_prefix(from).unwrap());
        if path.is_dir() {
            fs::create_dir(target).unwrap();
        } else {
            fs::copy(path, target).unwrap();
        }
    }
    copy
}

fn remove(path: &Path) {
    if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) }.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: removes every file in turn"]
async fn missing_file_is_reported_or_harmless() {
    let dir = TempDir::new().unwrap();
    let store = open(dir.path()).await.unwrap();
    write(&store, 0..60).await;
    close(store).await;
    let old_copy = copy_dir(dir.path());
    let registry = Registry::new();
    let store = open_with(dir.path(), &registry).await.unwrap();
    let start_index = store.applied_index() as f64;
    for round in 0.. {
        write(&store, 30..120).await;
        if metric(&store, &registry, "hearth_raft_purged_index") > start_index {
            break;
        }
        assert!(round < 6000, "the log was not purged");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let expected = store.linearizable_view().await.unwrap();
    close(store).await;

    let names: Vec<PathBuf> = walk(dir.path())
        .into_iter()
        .map(|path| path.strip_prefix(dir.path()).unwrap().to_owned())
        .filter(|name| !name.ends_with("ballast"))
        .collect();
    let mut required_files = Vec::new();
    for name in &names {
        let copy = copy_dir(dir.path());
        remove(&copy.path().join(name));
        match open(copy.path()).await {
            Err(error) => {
                let error = error.to_string();
                println!("without {}: {error}", name.display());
                assert!(
                    error.contains(&copy.path().display().to_string()),
                    "{}: {error}",
                    name.display()
                );
                assert!(error.contains("start it once with --rejoin"), "{error}");
                required_files.push(name.display().to_string());
            }
            Ok(store) => {
                println!("without {}: harmless", name.display());
                let view = store.linearizable_view().await.unwrap();
                assert_eq!(
                    (view.hash, view.data_bytes),
                    (expected.hash, expected.data_bytes),
                    "{}",
                    name.display()
                );
                assert!(view.keys.iter().eq(expected.keys.iter()), "{}", name.display());
                close(store).await;
            }
        }
    }
    for needed in ["state", "state/manifest"] {
        assert!(required_files.iter().any(|name| name == needed), "started without {needed}");
    }
    assert!(required_files.iter().any(|name| name.contains("state/base-")));
    // The final checkpoint covers the whole log.
    assert!(
        !required_files.iter().any(|name| name.starts_with("log") || name == "identity.json"),
        "{required_files:?}"
    );

    // A store that is low on disk space leaves a journal when it closes.
    let (copy, (listener, address)) = (copy_dir(dir.path()), listen().await);
    let low = StoreOptions { disk_free_min: 1 << 60, ..options(copy.path(), &address) };
    let store = RaftStore::open(low, listener, &Registry::new()).await.unwrap();
    store.write(&Op::delete("k0")).await.unwrap();
    close(store).await;
    let mut files = walk(&copy.path().join("state")).into_iter();
    let journal = files.find(|path| path.to_string_lossy().contains("/journal-")).unwrap();
    remove(&journal);
    let error = open(copy.path()).await.err().unwrap().to_string();
    assert!(error.contains(journal.to_str().unwrap()) && error.contains("--rejoin"), "{error}");

    // Remove several files at once.
    let combinations: [&[&str]; 5] = [
        &["log", "log-metadata"],
        &["state", "log", "log-newest"],
        &["identity.json", "log", "log-newest"],
        &["identity.json", "state"],
        &["identity.json", "state/manifest"],
    ];
    for missing in combinations {
        let copy = copy_dir(dir.path());
        missing.iter().for_each(|name| remove(&copy.path().join(name)));
        let error = open(copy.path())
            .await
            .err()
            .unwrap_or_else(|| panic!("started without {missing:?}"))
            .to_string();
        println!("without {missing:?}: {error}");
        assert!(error.contains("start it once with --rejoin"), "{error}");
    }

    // Combine an old copy of the state with a log that has been purged since.
    let copy = copy_dir(dir.path());
    remove(&copy.path().join("state"));
    fs::rename(old_copy.path().join("state"), copy.path().join("state")).unwrap();
    let error = open(copy.path()).await.err().unwrap().to_string();
    println!("an older state: {error}");
    assert!(error.contains("is older than the log") && error.contains("--rejoin"), "{error}");
}

#[tokio::test]
async fn rejects_outdated_data_directory_without_modifying_it() {
    // Commit 5c7bca9 wrote all three formats, depending on how the node joined. The last two cases
    // are interrupted restores.
    for (format, node_dir, extra_dir) in
        [(1, "", "log"), (2, "", "log"), (3, "", "log"), (3, "", "new.part"), (3, "new-T", "new-T")]
    {
        let dir = TempDir::new().unwrap();
        let dir = dir.path();
        fs::create_dir(dir.join(extra_dir)).unwrap();
        let identity = format!(
            concat!(
                r#"{{"format":{},"cluster_id":"ab","node_id":1,"name":"n1","#,
                r#""initial_members":[],"to_found":[]}}"#
            ),
            format
        );
        let identity_path = dir.join(node_dir).join("identity.json");
        fs::write(&identity_path, &identity).unwrap();
        let paths = walk(dir);

        for error in [
            open(dir).await.err().unwrap().to_string(),
            rejoin(&options(dir, "h:1")).await.unwrap_err().to_string(),
            SurvivingNode::inspect(dir).await.err().unwrap().to_string(),
        ] {
            for part in
                [&format!("has format {format}"), "hearth backup save", "hearth backup restore"]
            {
                assert!(error.contains(part), "{error}");
            }
        }
        assert_eq!(walk(dir), paths);
        assert_eq!(fs::read_to_string(identity_path).unwrap(), identity);
    }
}

/// Opens the new cluster in `dir` and checks that it has `value` under the key `large`.
async fn check_new_cluster(dir: &Path, cluster: &NewCluster, value: &[u8]) {
    let store = open(dir).await.unwrap();
    let view = store.linearizable_view().await.unwrap();
    assert_eq!(view.compacted_revision(), cluster.revision - 1);
    assert!(view.revision() >= cluster.revision && view.applied_index() >= cluster.revision);
    let record = view.pin("large").unwrap();
    assert_eq!(record.version(), 2);
    assert!(view.once_count() == 1 && view.once.memory_bytes() > 0);
    assert_eq!(store.read_value(&record).await.unwrap(), value);
    close(store).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: needs a large store"]
async fn small_values_of_a_large_store_stay_on_disk() {
    let dir = TempDir::new().unwrap();
    let [source, backup, restored] = ["source", "backup", "new"].map(|name| dir.path().join(name));
    let store = open(&source).await.unwrap();
    store.write(&Op::put("early", vec![1; 65])).await.unwrap();
    for round in 0..40 {
        let then = (0..1000).map(|number| TxnOp::Put {
            key: format!("{round}/{number}").into(),
            value: "".into(),
            content_type: String::new(),
            ttl_ms: None,
            session: None,
        });
        let txn = Txn { conditions: Vec::new(), then: then.collect(), or_else: Vec::new() };
        store.write(&Op::Txn(txn)).await.unwrap();
    }
    for (key, bytes) in [("late", 65), ("tiny", 64)] {
        store.write(&Op::put(key, vec![1; bytes])).await.unwrap();
    }
    store.backup(store.linearizable_view().await.unwrap()).save(backup.clone()).await.unwrap();
    close(store).await;

    let check = async |dir| {
        let store = open(dir).await.unwrap();
        let view = store.linearizable_view().await.unwrap();
        for (key, bytes, is_inline) in
            [("early", 65, true), ("late", 65, false), ("tiny", 64, true)]
        {
            let record = view.pin(key).unwrap();
            assert_eq!(record.inline_value().is_some(), is_inline, "{key}");
            assert_eq!(store.read_value(&record).await.unwrap(), vec![1; bytes]);
        }
        close(store).await;
    };
    check(&source).await;
    let (backup, member) = (BackupReader::open(&backup).unwrap(), Member::new("n1", "h:1"));
    restore(backup, &restored, member, ClusterOrigin::Operator, RestorePolicy::default())
        .await
        .unwrap();
    check(&restored).await;
    SurvivingNode::inspect(&source).await.unwrap().recover(TokenPolicy::Drop).await.unwrap();
    check(&source).await;
}

#[tokio::test]
async fn restore_counts_the_jobs_and_pauses_them_by_default() {
    let dir = TempDir::new().unwrap();
    let backup = dir.path().join("backup");
    let store = open(&dir.path().join("source")).await.unwrap();
    let never = format!("a/scheduled/{}/3", u64::MAX);
    for row in ["a/waiting/1/1", "a/running/2", &never, "a/failed/4", "b/paused", "b/waiting/1/5"] {
        store.write(&Op::put(format!("hearth/queues/{row}"), "{}")).await.unwrap();
    }
    store.backup(store.linearizable_view().await.unwrap()).save(backup.clone()).await.unwrap();
    close(store).await;
    let unpaused = RestorePolicy { pauses_queues: false, ..RestorePolicy::default() };
    for (policy, is_paused) in [(unpaused, false), (RestorePolicy::default(), true)] {
        let restored = dir.path().join(is_paused.to_string());
        let reader = BackupReader::open(&backup).unwrap();
        let member = Member::new("n1", "h:1");
        let origin = ClusterOrigin::Operator;
        let counts = restore(reader, &restored, member, origin, policy).await.unwrap().counts;
        assert_eq!((counts.jobs, counts.due_jobs, counts.are_queues_paused), (4, 3, is_paused));
        let store = open(&restored).await.unwrap();
        let view = store.linearizable_view().await.unwrap();
        assert_eq!(view.get(hearthdb_model::keys::QUEUES_PAUSED_KEY).is_some(), is_paused);
        drop(view);
        close(store).await;
    }
}

#[tokio::test]
async fn restore_and_recovery_keep_large_values_and_once_records() {
    let dir = TempDir::new().unwrap();
    let [source, backup, restored] = ["source", "backup", "new"].map(|name| dir.path().join(name));
    let store = open(&source).await.unwrap();
    for byte in [1, 2] {
        let op = Op::put("large", vec![byte; 5000]);
        store.write(&op).await.unwrap();
    }
    store.write(&Op::put(once_key([0; 13]), "result")).await.unwrap();
    let view = store.linearizable_view().await.unwrap();
    store.backup(view).save(backup.clone()).await.unwrap();
    close(store).await;

    let (backup, member) = (BackupReader::open(&backup), Member::new("n1", "h:1"));
    let cluster = restore(
        backup.unwrap(),
        &restored,
        member,
        ClusterOrigin::Operator,
        RestorePolicy::default(),
    )
    .await;
    check_new_cluster(&restored, &cluster.unwrap(), &[2; 5000]).await;

    let survivor = SurvivingNode::inspect(&source).await.unwrap();
    let cluster = survivor.recover(TokenPolicy::Drop).await.unwrap();
    // The new cluster must not depend on the old files.
    remove(cluster.previous_data.as_ref().unwrap());
    check_new_cluster(&source, &cluster, &[2; 5000]).await;
}

#[tokio::test]
async fn restore_and_recovery_keep_indexes() {
    let dir = TempDir::new().unwrap();
    let [source, backup, restored] = ["source", "backup", "new"].map(|name| dir.path().join(name));
    let row = |a: usize| format!(r#"{{"a":{a}}}{:a$}"#, "");
    let store = open(&source).await.unwrap();
    store.write(&Op::CreateIndex { name: "t/:unique:a".into() }).await.unwrap();
    let session = store.write(&Op::open_session(None, 600_000)).await.unwrap().revision;
    for (a, session) in [(1, None), (2, Some(session)), (5000, None)] {
        let (key, value) = (format!("t/{a}").into(), row(a).into());
        let then =
            vec![TxnOp::Put { key, value, content_type: String::new(), ttl_ms: None, session }];
        store
            .write(&Op::Txn(Txn { conditions: Vec::new(), then, or_else: Vec::new() }))
            .await
            .unwrap();
    }
    assert_eq!(store.linearizable_view().await.unwrap().index_statuses()[0].entries, 3);
    store.backup(store.linearizable_view().await.unwrap()).save(backup.clone()).await.unwrap();
    close(store).await;

    let (backup, member) = (BackupReader::open(&backup).unwrap(), Member::new("n1", "h:1"));
    restore(backup, &restored, member, ClusterOrigin::Operator, RestorePolicy::default())
        .await
        .unwrap();
    SurvivingNode::inspect(&source).await.unwrap().recover(TokenPolicy::Drop).await.unwrap();
    for (dir, has_session) in [(restored, true), (source, false)] {
        let store = open(&dir).await.unwrap();
        for a in [1, 5000] {
            let result = store.write(&Op::put("t/new", row(a))).await;
            assert_matches!(result, Err(WriteError::Index(_)));
        }
        if has_session {
            let result = store.write(&Op::put("t/new", row(2))).await;
            assert_matches!(result, Err(WriteError::Index(_)));
            store.write(&Op::end_session(session)).await.unwrap();
        }
        // This value left the index with its session.
        store.write(&Op::put("t/new", row(2))).await.unwrap();
        close(store).await;
    }
}

#[tokio::test]
async fn invalid_backup_leaves_directory_unchanged() {
    let dir = TempDir::new().unwrap();
    let [missing, empty, interrupted] = ["a/b", "c", "d"].map(|name| dir.path().join(name));
    fs::create_dir(&empty).unwrap();
    fs::create_dir_all(interrupted.join("new.part")).unwrap();
    fs::write(interrupted.join("LOCK"), "").unwrap();
    let (backup, file) = (include_bytes!("../fixtures/0.2.0/backup"), dir.path().join("file"));
    fs::write(&file, &backup[..backup.len() - 1]).unwrap();
    let paths = walk(dir.path());
    for data_dir in [missing, empty, interrupted] {
        let truncated = BackupReader::open(&file).unwrap();
        let member = Member::new("n1", "h:1");
        let result = restore(
            truncated,
            &data_dir,
            member,
            ClusterOrigin::Operator,
            RestorePolicy::default(),
        )
        .await;
        let error = result.unwrap_err().to_string();
        assert!(error.contains("is truncated"), "{error}");
        assert_eq!(walk(dir.path()), paths);
    }
}

#[tokio::test]
async fn interrupted_restore_never_becomes_an_empty_cluster() {
    let backup = include_bytes!("../fixtures/0.2.0/backup");
    let restore_from = async |bytes: &'static [u8], dir: &Path| {
        let stream = BackupReader::new(Box::new(bytes), "stdin".to_owned()).unwrap();
        restore(
            stream,
            dir,
            Member::new("n1", "h:1"),
            ClusterOrigin::Operator,
            RestorePolicy::default(),
        )
        .await
    };
    for has_waited in [false, true] {
        let dir = TempDir::new().unwrap();
        let dir = dir.path();
        if has_waited {
            // The node creates an empty log and state, and then fails for lack of members.
            let (listener, _) = listen().await;
            fs::create_dir(dir.join("log")).unwrap();
            fs::write(dir.join("LOCK"), "").unwrap();
            let mut waiting = options(dir, "h:1");
            waiting.initial_cluster.clear();
            assert!(RaftStore::open(waiting, listener, &Registry::new()).await.is_err());
            assert!(dir.join("state/manifest").exists());
        }
        restore_from(&backup[..backup.len() - 1], dir).await.unwrap_err();
        for _ in 0..2 {
            let error = open(dir).await.err().unwrap().to_string();
            assert!(error.contains("was not completed"), "{error}");
        }
        // A rejoin may continue from here. It fails only because there is no cluster.
        let error = rejoin(&options(dir, "h:1")).await.unwrap_err().to_string();
        assert!(error.contains("no other member is known"), "{error}");

        restore_from(backup, dir).await.unwrap();
        let store = open(dir).await.unwrap();
        assert!(store.linearizable_view().await.unwrap().get("base/sum").is_some());
        close(store).await;
    }
}

#[tokio::test]
async fn rejoin_reports_unreadable_superseded_marker() {
    let dir = TempDir::new().unwrap();
    close(open(dir.path()).await.unwrap()).await;
    // Reading a directory fails even for root.
    fs::create_dir(dir.path().join("superseded")).unwrap();
    let error = rejoin(&options(dir.path(), "h:1")).await.unwrap_err();
    assert_matches!(error, hearthdb_raft::RecoveryError::Open(OpenError::Storage(_)), "{error}");
}
