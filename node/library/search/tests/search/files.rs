//! Tests the recovery of an index from a stale or damaged file, a failed write and a power loss.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use hearth::{App, Code, Config, Key, Node};
use hearthdb_testkit::address::free_address;
use hearthdb_testkit::data_files::copy_directory;
use hearthdb_testkit::http::Client;
use hearthdb_testkit::seed;
use tempfile::tempdir;

use crate::matcher::{check_searches, write_rows};
use crate::{NOTES, TEXT, USER_TEXT, app, config, declare, names, note, wait_until};

/// A cluster of one node, whose data directory the test can change.
struct Machine {
    data_dir: PathBuf,
    peer: SocketAddr,
}

impl Machine {
    fn new(data_dir: &Path) -> Self {
        Self { data_dir: data_dir.to_owned(), peer: free_address().unwrap() }
    }

    fn config(&self) -> Config {
        let config = config().name("n1").data_dir(&self.data_dir).peer_listen(self.peer);
        let config = config.set("no_auth", true);
        config.http_listen(free_address().unwrap()).initial_cluster([("n1", self.peer)])
    }

    async fn start(&self) -> Node {
        start(app(), self.config()).await
    }

    fn index_directories(&self) -> Vec<PathBuf> {
        let entries = fs::read_dir(self.data_dir.join("search")).unwrap();
        entries.map(|entry| entry.unwrap().path()).collect()
    }

    fn change_files(&self, change: impl Fn(&Path)) {
        self.index_directories().iter().for_each(|it| change(&it.join("index.sqlite")));
    }

    /// Leaves a file that a build deletes.
    fn mark(&self) {
        self.change_files(|file| fs::write(file.with_file_name("mark"), "").unwrap());
    }

    fn count_marks(&self) -> usize {
        self.index_directories().iter().filter(|it| it.join("mark").exists()).count()
    }
}

async fn start(app: App, config: Config) -> Node {
    let node = app.start(config).await.unwrap();
    node.ready().await.unwrap();
    node
}

fn api(node: &Node) -> Client {
    Client::new(node.http_address()).patient()
}

fn replace_bytes(file: &Path, old: &[u8], new: &[u8]) {
    let mut bytes = fs::read(file).unwrap();
    let starts = Vec::from_iter((0..bytes.len()).filter(|start| bytes[*start..].starts_with(old)));
    starts.iter().for_each(|start| bytes[*start..][..new.len()].copy_from_slice(new));
    fs::write(file, bytes).unwrap();
}

#[tokio::test]
async fn only_an_unusable_file_is_rebuilt() {
    let random = &mut seed::rng(3);
    let directory = tempdir().unwrap();
    let machine = Machine::new(directory.path());
    let damages: [fn(&Path); 5] = [
        |_| {},
        // The file of an earlier release.
        |file| {
            let connection = rusqlite::Connection::open(file).unwrap();
            let sql = "UPDATE meta SET mark = '1' || substr(mark, 2); DROP TABLE postings";
            connection.execute_batch(sql).unwrap();
        },
        |file| fs::remove_file(file).unwrap(),
        |file| fs::write(file, &fs::read(file).unwrap()[..5000]).unwrap(),
        |file| replace_bytes(file, b"strasse ", b"strassf "),
    ];
    let mut node = machine.start().await;
    for (position, damage) in damages.into_iter().enumerate() {
        write_rows(&node.store(), random, 10).await;
        // Only the revision that is saved at the shutdown survives this.
        node.store().add(Key::new("another table"), 1).await.unwrap();
        names(&node.store(), "").await.unwrap();
        USER_TEXT.within(0).find(&node.store(), "").await.unwrap();
        api(&node).compact().await.unwrap();
        node.shutdown().await.unwrap();
        machine.mark();
        machine.change_files(damage);
        node = machine.start().await;
        check_searches(&[node.store()], random).await;
        assert_eq!(machine.count_marks(), if position == 0 { 2 } else { 0 }, "{position}");
    }
    node.shutdown().await.unwrap();

    let node = start(declare(App::new("test", "1"), TEXT), machine.config()).await;
    wait_until("the other index is deleted", async || machine.index_directories().len() == 1).await;
    names(&node.store(), "").await.unwrap();
    node.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_restored_cluster_does_not_use_the_files_of_the_original() {
    let random = &mut seed::rng(4);
    let directory = tempdir().unwrap();
    let original = Machine::new(&directory.path().join("original"));
    let node = original.start().await;
    write_rows(&node.store(), random, 10).await;
    let backup = directory.path().join("backup");
    fs::write(&backup, api(&node).get("v1/backup").await.unwrap().body).unwrap();
    write_rows(&node.store(), random, 10).await;
    node.shutdown().await.unwrap();

    let restored = Machine::new(&directory.path().join("restored"));
    let node = start(app(), restored.config().set("bootstrap_backup", backup.display())).await;
    check_searches(&[node.store()], random).await;
    node.shutdown().await.unwrap();

    // A new cluster has the old revisions too.
    let other = Machine::new(&directory.path().join("other"));
    let node = other.start().await;
    write_rows(&node.store(), random, 30).await;
    node.shutdown().await.unwrap();
    for machine in [restored, other] {
        fs::remove_dir_all(machine.data_dir.join("search")).unwrap();
        copy_directory(&original.data_dir.join("search"), &machine.data_dir.join("search"))
            .unwrap();
        let node = machine.start().await;
        check_searches(&[node.store()], random).await;
        node.shutdown().await.unwrap();
    }
}

#[tokio::test]
async fn an_index_that_cannot_be_written_fails_alone_and_recovers() {
    let directory = tempdir().unwrap();
    let machine = Machine::new(directory.path());
    machine.start().await.shutdown().await.unwrap();
    let obstacle = directory.path().join("search");
    fs::remove_dir_all(&obstacle).unwrap();
    fs::write(&obstacle, "").unwrap();

    let node = machine.start().await;
    let store = node.store();
    store.put(NOTES.key(1), &note(0, "a")).await.unwrap();
    assert_eq!(names(&store, "a").await.unwrap_err().code(), Code::IndexUnavailable);
    wait_until("the status has the error", async || {
        let status = api(&node).cluster_status().await.unwrap();
        status.search_indexes[0].error.as_ref().is_some_and(|it| it.contains("cannot create"))
    })
    .await;
    fs::remove_file(obstacle).unwrap();
    wait_until("the build", async || names(&store, "a").await.is_ok_and(|it| it == [1])).await;
    node.shutdown().await.unwrap();
}

#[tokio::test]
async fn damage_while_the_node_runs_shows_no_row_of_another_scope() {
    let directory = tempdir().unwrap();
    let machine = Machine::new(directory.path());
    let node = machine.start().await;
    let store = node.store();
    store.put(NOTES.key(1), &note(1, "secret")).await.unwrap();
    let find = async |user| USER_TEXT.within(user).find(&store, "secret").await;
    assert_eq!(find(1).await.unwrap().len(), 1);
    machine.change_files(|file| {
        let connection = rusqlite::Connection::open(file).unwrap();
        connection.execute("UPDATE scopes SET value = '2' WHERE value = '1'", []).unwrap();
    });
    assert_eq!(find(2).await.unwrap_err().code(), Code::IndexUnavailable);
    wait_until("the build", async || find(1).await.is_ok_and(|hits| hits.len() == 1)).await;

    machine.change_files(|file| {
        let connection = rusqlite::Connection::open(file).unwrap();
        connection.execute("UPDATE postings SET chunk = x'01'", []).unwrap();
    });
    assert_eq!(find(1).await.unwrap_err().code(), Code::IndexUnavailable);
    wait_until("the next build", async || find(1).await.is_ok_and(|hits| hits.len() == 1)).await;
    node.shutdown().await.unwrap();
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root: mounts a FUSE file system"]
async fn searches_agree_with_the_matcher_after_a_power_loss() {
    use hearthdb_testkit::power_loss::Disk;
    use hearthdb_testkit::power_loss::rules::{DirectorySemantics, Loss};

    let random = &mut seed::rng(5);
    let directory = tempdir().unwrap();
    let mut disk = Disk::mount(&directory.path().join("disk"), DirectorySemantics::Ext4).unwrap();
    let machine = Machine::new(&disk.path().join("data"));
    for loss in [Loss::Pages, Loss::All, Loss::Sectors].repeat(2) {
        let node = machine.start().await;
        check_searches(&[node.store()], random).await;
        write_rows(&node.store(), random, 100).await;
        disk.fail_blocked_requests();
        // The node cannot close its files.
        drop(node.shutdown().await);
        disk.restore_power(loss, random).unwrap();
    }
    let node = machine.start().await;
    check_searches(&[node.store()], random).await;
    node.shutdown().await.unwrap();
}
