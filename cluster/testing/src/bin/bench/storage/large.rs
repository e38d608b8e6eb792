//! One node with far more data than memory.
//!
//! A cgroup limits the node's memory including its page cache, so a get of a uniformly random key
//! almost always reads from the disk.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use hearth_testing::load::Load;
use hearth_testing::{Cluster, data_files, seed};
use rand::RngExt;

use super::{Arguments, FILL_CONNECTIONS, backup_command, time_command};
use crate::output::{median, mib};
use crate::requests;

const VALUE_BYTES: usize = 16 << 10;
const KEYS_PER_MIB: u32 = 64;
/// Number of keys for cached gets. Their values fit in the smallest cache.
const CACHED_KEYS: u32 = 64;
const READ_TIME: Duration = Duration::from_secs(5);
const RAW_READS: usize = 2000;

pub(super) async fn run(arguments: &Arguments) -> Result<()> {
    println!(
        "\n{} MiB of 16 KiB values on one node with {} MiB of memory",
        arguments.large_mib, arguments.memory_mib
    );
    // Declared first, because a cgroup can be removed only after its process has exited.
    let cgroup = MemoryCgroup::create(arguments.memory_mib << 20)
        .context("cannot create a memory cgroup. Run as root on Linux")?;
    let mut cluster = Cluster::prepare(arguments.servers.options(1, &[]))?;
    cgroup.start_node(&mut cluster).await?;
    let (address, keys) = (cluster.node(0).http, arguments.large_mib * KEYS_PER_MIB);

    let started = Instant::now();
    let writers =
        requests::connect(&[address], FILL_CONNECTIONS, &requests::put(VALUE_BYTES)).await?;
    requests::send_each(writers, 0..keys).await?;
    print_step(&cluster, "load", started.elapsed().as_secs_f64())?;

    cluster.kill(0)?;
    let started = Instant::now();
    cgroup.start_node(&mut cluster).await?;
    print_step(&cluster, "restart", started.elapsed().as_secs_f64())?;

    let get_p50_ms = async |keys| {
        let reader = requests::connect(&[address], 1, &requests::get(VALUE_BYTES)).await?;
        let window = Load::start(reader, keys).run_for(READ_TIME).await;
        anyhow::Ok(window.ensure_no_errors()?.quantile_ms(0.5))
    };
    let (cached, cold) = (get_p50_ms(CACHED_KEYS).await?, get_p50_ms(keys).await?);
    let raw = raw_read_p50_ms(&cluster.node(0).data_dir)?;
    println!(
        "p50: cold get {cold:.3} ms, cached get {cached:.3} ms, pread {raw:.3} ms; cold relative \
         to cached plus pread: {:.2}",
        cold / (cached + raw)
    );

    let file = cluster.directory().join("backup");
    let seconds = time_command(&mut backup_command(address, &file)?)?;
    print_step(&cluster, "backup", seconds)
}

fn print_step(cluster: &Cluster, step: &str, seconds: f64) -> Result<()> {
    let node = cluster.node(0);
    println!(
        "{step}: {seconds:.1} s; anonymous memory {:.0} MiB, peak resident {:.0} MiB, disk {:.0} \
         MiB",
        mib(node.process()?.anonymous_bytes()?),
        mib(node.process()?.resident_peak_bytes()?),
        mib(data_files::disk_bytes(&node.data_dir)?)
    );
    Ok(())
}

/// Returns the median time to read one value's worth of bytes at a random position in the value
/// files, in milliseconds.
fn raw_read_p50_ms(data_dir: &Path) -> Result<f64> {
    let mut files = Vec::from_iter(data_files::value_files(data_dir)?);
    files.retain(|(_, bytes)| *bytes > VALUE_BYTES as u64);
    ensure!(!files.is_empty(), "the node has written no value files");
    let (mut random, mut buffer) = (seed::rng(u64::MAX), vec![0; VALUE_BYTES]);
    let mut latencies_ms = Vec::new();
    for _ in 0..RAW_READS {
        let (path, bytes) = &files[random.random_range(0..files.len())];
        let offset = random.random_range(0..bytes - VALUE_BYTES as u64);
        let file = File::open(path).with_context(|| format!("open {}", path.display()))?;
        let started = Instant::now();
        file.read_exact_at(&mut buffer, offset)?;
        latencies_ms.push(started.elapsed().as_secs_f64() * 1e3);
    }
    Ok(median(latencies_ms))
}

/// A cgroup with a memory limit, removed on drop.
struct MemoryCgroup(PathBuf);

impl MemoryCgroup {
    fn create(bytes_max: u64) -> Result<Self> {
        let memberships = fs::read_to_string("/proc/self/cgroup")?;
        let version_1 = memberships.lines().find_map(|line| line.split_once(":memory:"));
        // In version 2, a cgroup that contains processes cannot pass the controller to a child.
        let (parent, limit_file) = match version_1 {
            Some((_, own)) => (format!("memory{own}"), "memory.limit_in_bytes"),
            None => (String::new(), "memory.max"),
        };
        let name = format!("hearth-bench-{}", std::process::id());
        let path = Path::new("/sys/fs/cgroup").join(parent).join(name);
        fs::create_dir(&path).with_context(|| format!("create {}", path.display()))?;
        let cgroup = Self(path);
        fs::write(cgroup.0.join(limit_file), bytes_max.to_string())?;
        Ok(cgroup)
    }

    /// Starts the only node of `cluster` in this cgroup, and waits until it is ready.
    async fn start_node(&self, cluster: &mut Cluster) -> Result<()> {
        cluster.spawn(0)?;
        let pid = cluster.node(0).process()?.pid().as_raw_nonzero();
        fs::write(self.0.join("cgroup.procs"), pid.to_string())?;
        cluster.wait_ready().await
    }
}

impl Drop for MemoryCgroup {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir(&self.0) {
            eprintln!("cannot remove {}: {error}", self.0.display());
        }
    }
}
