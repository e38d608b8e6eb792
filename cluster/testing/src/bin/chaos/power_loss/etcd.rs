//! Validates the simulated disk against etcd, which must survive power loss with fsync and lose
//! data without it.

use std::collections::HashMap;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use hearth_testing::etcd::{self, EtcdCluster};
use hearth_testing::fault_injection::{Fault, FaultTarget, Injection};
use hearth_testing::http::{Client, Outcome};
use hearth_testing::load::Load;
use hearth_testing::power_loss::Disk;
use hearth_testing::power_loss::rules::DirectorySemantics;
use hearth_testing::seed;
use hearth_testing::workload::{KeyWrite, ensure_no_violations};
use hearth_workload::load::Requester;
use rand::RngExt;
use rand::rngs::StdRng;
use rustix::process::Signal;
use serde_json::json;

use super::report::Report;

const WRITERS: usize = 6;

/// Applies `injections` to a new etcd cluster, always under load, and stops at the first failure.
pub async fn run_trial(
    cluster: usize,
    semantics: DirectorySemantics,
    flags: &[String],
    injections: &[Injection],
    report: &mut Report,
) -> Result<()> {
    let directory = tempfile::Builder::new().prefix("hearth-etcd-").tempdir()?;
    let mut disks = Vec::new();
    for name in EtcdCluster::NAMES {
        disks.push(Disk::mount(&directory.path().join(name), semantics)?);
    }
    // Snapshot about as often as Hearth writes checkpoints in this test.
    let flags = [&["--snapshot-count=200".to_owned()], flags].concat();
    let etcd = EtcdCluster::start(Path::new("etcd"), directory.path(), &flags).await;
    let etcd = etcd.context("cannot start etcd. Check that it is installed and on PATH")?;
    let mut trial = EtcdTrial {
        etcd,
        disks,
        writes: Vec::new(),
        rng: seed::rng(1000 + cluster as u64),
    };
    for (round, injection) in injections.iter().enumerate() {
        let start = Instant::now();
        let preserved_writes = trial
            .inject(round, *injection)
            .await
            .inspect_err(|error| println!("{error:#}"))
            .ok();
        report.record_round(cluster, semantics, *injection, start, preserved_writes);
        if preserved_writes.is_none() {
            break;
        }
    }
    Ok(())
}

struct EtcdTrial {
    // Dropped before the disks that it writes to.
    etcd: EtcdCluster,
    disks: Vec<Disk>,
    /// Writes of all rounds, with base64-encoded keys and values.
    writes: Vec<KeyWrite>,
    rng: StdRng,
}

impl EtcdTrial {
    /// Returns the number of writes acknowledged in this round.
    async fn inject(&mut self, round: usize, injection: Injection) -> Result<usize> {
        let Fault::Power(loss) = injection.fault else {
            bail!("--etcd does not support --fault kill")
        };
        let members = &mut self.etcd.members;
        let writers = (0..WRITERS)
            .zip(members.iter().cycle())
            .map(|(number, member)| EtcdWriter {
                client: member.client.clone(),
                prefix: format!("{round}-{number}"),
                writes: Vec::new(),
            });
        let mut load = Load::start_without_timeout(writers.collect());
        tokio::time::sleep(Duration::from_millis(self.rng.random_range(500..3000))).await;

        let victims = match injection.target {
            FaultTarget::All => (0..members.len()).collect(),
            FaultTarget::One => vec![self.rng.random_range(0..members.len())],
        };
        victims.iter().for_each(|i| self.disks[*i].cut_power());
        victims
            .iter()
            .flat_map(|i| &members[*i].process)
            .try_for_each(|process| process.signal(Signal::KILL))?;
        for i in victims {
            self.disks[i].fail_blocked_requests();
            members[i].process = None;
            self.disks[i].restore_power(loss, &mut self.rng)?;
        }
        self.writes.extend(
            load.stop()
                .await?
                .into_iter()
                .flat_map(|writer| writer.writes),
        );
        self.etcd.restart_all().await?;
        self.check().await?;
        Ok(load.take_window().results.successes().try_into()?)
    }

    async fn check(&self) -> Result<()> {
        let all_keys = json!({ "key": "AA==", "range_end": "AA==" });
        for member in &self.etcd.members {
            let range = etcd::call(&member.client, "kv/range", &all_keys).await?;
            let pairs = range["kvs"].as_array().into_iter().flatten();
            let stored: HashMap<&str, &str> = pairs
                .filter_map(|pair| pair["key"].as_str().zip(pair["value"].as_str()))
                .collect();
            let check = |write: &KeyWrite| write.violation(stored.get(write.key.as_str()).copied());
            ensure_no_violations(&self.writes.iter().filter_map(check).collect::<Vec<_>>())?;
        }
        Ok(())
    }
}

struct EtcdWriter {
    client: Client,
    prefix: String,
    writes: Vec<KeyWrite>,
}

impl Requester for EtcdWriter {
    async fn send_request(&mut self, _: usize, _: u32) -> Result<(), String> {
        let key = BASE64_STANDARD.encode(format!("{}-{}", self.prefix, self.writes.len()));
        let value = BASE64_STANDARD.encode([b'v'; 200]);
        let result = etcd::call(
            &self.client,
            "kv/put",
            &json!({ "key": key, "value": value }),
        )
        .await;
        let outcome = if result.is_ok() {
            Outcome::Acknowledged
        } else {
            Outcome::Unknown
        };
        self.writes.push(KeyWrite {
            key,
            value,
            outcome,
            deletion: None,
        });
        result.map(drop).map_err(|error| error.to_string())
    }
}
