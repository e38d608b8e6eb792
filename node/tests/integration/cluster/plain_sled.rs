//! After a clean stop, plain sled and bincode read the state of every node.

#[path = "../../../../raft/storage/examples/lookup.rs"]
#[allow(dead_code, reason = "the test does not call the example's `main`")]
mod example;

use hearthdb_testkit::Options;
use tempfile::TempDir;

use crate::fixture::{start_cluster, stop_all};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sled_holds_the_examples_of_the_readme() {
    let mut cluster = start_cluster(Options::new(3)).await;
    let clients = cluster.clients();
    clients[0].send_ok("PUT /age", r#"{"name":"Lukas","age":31}"#).await;
    clients[1].assert_put("greeting", "hello").await;
    stop_all(&mut cluster).await;

    for node in cluster.nodes() {
        let lookup = |tree, name: &str| {
            let copies = TempDir::new().unwrap();
            let found = example::lookup(&node.data_dir, copies.path(), tree, name.as_bytes());
            found.unwrap().unwrap_or_else(|| panic!("{} lacks {name}", node.name))
        };
        assert_eq!(lookup("ages", "Lukas"), "[31]");
        assert!(lookup("keys", "greeting").ends_with("value: \"hello\""));
        assert!(example::list(&node.data_dir, "journal-").unwrap().is_empty());
    }
}
