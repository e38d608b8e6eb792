//! A local program that exhausts the memory ends, and the node lives.

use std::fs;
use std::path::{Path, PathBuf};

use crate::fixture::{assert_error, start_single_node, wait_until};

/// A memory cgroup of version 1 or 2, without swap.
struct Cgroup(PathBuf);

impl Cgroup {
    fn new(limit_bytes: u64) -> Self {
        let root = Path::new("/sys/fs/cgroup");
        let (root, limit, swap) = match root.join("cgroup.controllers").exists() {
            true => (root.to_owned(), "memory.max", "memory.swap.max"),
            false => (root.join("memory"), "memory.limit_in_bytes", "memory.swappiness"),
        };
        let cgroup = Self(root.join(format!("hearth-test-{}", std::process::id())));
        fs::create_dir(&cgroup.0).unwrap();
        fs::write(cgroup.0.join(limit), limit_bytes.to_string()).unwrap();
        fs::write(cgroup.0.join(swap), "0").unwrap();
        cgroup
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root: creates a memory cgroup"]
async fn kernel_kills_programs_that_are_smaller_than_the_node() {
    // Each child stays smaller than the node. The shell ends in the same way as the first of them.
    let script = "for i in $(/usr/bin/seq 40); do \
        (/bin/sh -c 'x=$(/usr/bin/yes | /usr/bin/head -c 4000000); /bin/sleep 600; :'; kill -9 $$) & \
        /bin/sleep 0.05; done; wait";
    let flags = [
        "--compute-local-program-path=/bin/sh",
        "--compute-local-program-args=-c",
        &format!("--compute-local-program-args={script}"),
        "--compute-local-program-timeout=1m",
    ];
    let (mut cluster, client) = start_single_node(&flags).await;
    let cgroup = Cgroup::new(64 << 20);
    let node = cluster.node(0).process().unwrap().pid();
    fs::write(cgroup.0.join("cgroup.procs"), node.as_raw_pid().to_string()).unwrap();

    let reply = client.patient().get("local_program").await.unwrap();
    assert_error(&reply, 502, "program_failed");
    assert!(reply.text().contains("out of memory"), "{reply}");
    let events = ["memory.events", "memory.oom_control"]
        .map(|file| fs::read_to_string(cgroup.0.join(file)).unwrap_or_default())
        .concat();
    assert!(events.contains("\noom_kill ") && !events.contains("\noom_kill 0"), "{events}");
    assert_eq!(client.patient().get("livez").await.unwrap().status, 200);
    cluster.kill(0).unwrap();
    wait_until("the cgroup to be empty", async || fs::remove_dir(&cgroup.0).is_ok()).await;
}
