//! Runs every `sh` block of the pages on operations against real nodes with TLS and tokens. Each
//! section starts from the cluster that "Install and bootstrap" builds, and must leave its
//! data intact. Sections that need the details of an incident, such as `${prefix:?}`, are left to
//! `tests/acceptance/drill.py`.
//!
//! `# on host4` and `# on every node` select the machines for their block. The simulation
//! differs from real machines as follows:
//!
//! - Each host is a loopback address, and its `/etc/hearth` and `/var/lib/hearth` are temporary
//!   directories.
//! - All machines share one working directory and one user.
//! - `systemctl` is emulated by this test. Like systemd, it waits for the node's readiness
//!   notification.
//! - `--yes` is added to commands that would prompt.

use std::assert_matches;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use hearthdb_testkit::address::process_loopback;
use hearthdb_testkit::cluster::{READY_TIMEOUT, STOP_TIMEOUT};
use hearthdb_testkit::process::{self, Process, log_tail, run_to_exit};
use hearthdb_testkit::{binary, wait};
use rustix::process::Signal;
use tempfile::TempDir;
use tokio::net::UnixDatagram;

use crate::fixture::retry;

/// The pages whose commands are run.
const GUIDES: &str = concat!(
    include_str!("../../../docs/operations/cluster.md"),
    include_str!("../../../docs/operations/upgrades.md"),
    include_str!("../../../docs/operations/security.md"),
    include_str!("../../../docs/operations/backups.md"),
    include_str!("../../../docs/operations/monitoring.md"),
    include_str!("../../../docs/operations/alerts.md"),
);
/// Title of the section that runs before each of the other sections.
const SETUP_SECTION_TITLE: &str = "## Install and bootstrap";
/// The `hearth` commands that prompt for confirmation.
const PROMPTING_COMMANDS: [&str; 10] = [
    "cluster add",
    "cluster promote",
    "cluster demote",
    "cluster remove",
    "cluster replace",
    "cluster transfer",
    "cluster update-address",
    "cluster upgrade --commit",
    "cluster recover",
    "kv delete --prefix",
];
/// Keys that match the guide's `KEY` and `PREFIX` placeholders.
const KEYS: [&str; 2] = ["KEY", "PREFIX/1"];
/// Commands that are covered by other guides, or need an application and have their own tests.
const COVERED_ELSEWHERE: [&str; 6] = [
    "hearth kv compact",
    "hearth kv hold",
    "hearth security",
    "hearth index",
    "hearth queue",
    "hearth kv delete --prefix hearth/queues/",
];
/// Commands that load a cluster for many seconds, and have their own tests.
const LOAD_GENERATORS: [&str; 2] = ["hearth bench", "hearth check"];
/// Timeout for each command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
/// Number of machines in the initial cluster.
const INITIAL_MACHINES: usize = 3;
const MACHINES: usize = 5;

/// A section of the guide that contains commands.
struct Section {
    title: String,
    commands: Vec<GuideCommand>,
}

/// A command line, and the number of the machine that it runs on. Machine 0 is the administrator's.
#[derive(Debug, Clone)]
struct GuideCommand {
    machine: usize,
    line: String,
}

/// Returns the sections that contain `sh` blocks.
fn parse_sections(document: &str) -> Vec<Section> {
    let mut sections: Vec<Section> = Vec::new();
    let joined = document
        .replace("\\\n", " ")
        .replace("# Only to rehearse: ", "")
        .replace("${NODE:?}", "$NODE");
    let mut lines = joined.lines();
    while let Some(line) = lines.next() {
        if line.starts_with('#') {
            sections.push(Section { title: line.to_owned(), commands: Vec::new() });
        } else if line == "```sh" {
            let block: Vec<&str> = lines.by_ref().take_while(|line| *line != "```").collect();
            let machines = match block[0].strip_prefix("# on ") {
                None | Some("the admin machine") => vec![0],
                Some("every node" | "every node, one at a time") => {
                    (1..=INITIAL_MACHINES).collect()
                }
                Some(hosts) => {
                    hosts.split(" and ").map(|host| host["host".len()..].parse().unwrap()).collect()
                }
            };
            for machine in machines {
                let commands = block
                    .iter()
                    .filter(|line| !line.starts_with(['#', '{', '}']))
                    .map(|line| line.trim().trim_end_matches(" &&").to_owned())
                    .map(|line| GuideCommand { machine, line });
                sections.last_mut().unwrap().commands.extend(commands);
            }
        }
    }
    sections.retain(|section| !section.commands.is_empty());
    sections
}

struct Machine {
    directory: PathBuf,
    /// The variables of `systemctl set-environment`.
    environment: BTreeMap<String, String>,
    node: Option<Process>,
}

struct Machines {
    // Dropped before the directory that the processes write to.
    machines: Vec<Machine>,
    variables: BTreeMap<String, String>,
    directory: TempDir,
}

impl Machines {
    fn new() -> Result<Self> {
        // A short path, because it will hold a socket.
        let directory = tempfile::Builder::new().prefix("hearth-operations-").tempdir_in("/tmp")?;
        let machine = |number: usize| {
            let directory = directory.path().join(format!("machine{number}"));
            std::fs::create_dir(&directory)?;
            Ok(Machine { directory, environment: BTreeMap::new(), node: None })
        };
        let machines = (1..=MACHINES).map(machine).collect::<Result<_>>()?;
        Ok(Self { machines, variables: BTreeMap::new(), directory })
    }

    async fn run(&mut self, GuideCommand { machine: number, line }: &GuideCommand) -> Result<()> {
        let IpAddr::V4(loopback) = process_loopback() else {
            bail!("the loopback address is not IPv4")
        };
        let [_, _, third, fourth] = loopback.octets();
        let mut line = line
            .replace("-o hearth ", "")
            .replace("systemctl enable --now", "systemctl start")
            .replace("$NODE", &format!("n{number}"));
        for host in 1..=MACHINES {
            line = line
                .replace(&format!("host{host}"), &format!("127.{}.{third}.{fourth}", 10 + host));
        }
        let machine = number.checked_sub(1).map(|index| &mut self.machines[index]);
        let line = machine.as_ref().map_or(line.clone(), |machine| machine.localize(&line));
        println!("  host{number}: {line}");
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            ["export", ref assignments @ ..] => {
                self.variables.extend(assignments.iter().map(|text| parse_assignment(text)));
                Ok(())
            }
            ["unset", name] => {
                self.variables.remove(name).map(drop).context("the variable is not set")
            }
            ["systemctl", action, argument] => {
                machine.context("no host")?.systemctl(action, argument).await
            }
            _ => self.run_shell(&with_confirmation(&line)).await,
        }
    }

    /// Runs `line` in a shell with `hearth` on the `PATH`, and checks that it succeeds.
    async fn run_shell(&self, line: &str) -> Result<()> {
        let hearth = binary::hearth()?;
        let bin_dir = hearth.parent().context("the hearth binary has no parent directory")?;
        let path = format!("{}:{}", bin_dir.display(), std::env::var("PATH")?);
        let mut command = tokio::process::Command::from(process::command("sh".as_ref(), &[]));
        command.args(["-c", line]).envs(&self.variables).env("PATH", path).stdin(Stdio::null());
        command.env("XDG_CONFIG_HOME", self.directory.path());
        let output = command.kill_on_drop(true).current_dir(self.directory.path()).output();
        let output = tokio::time::timeout(COMMAND_TIMEOUT, output)
            .await
            .context("the command timed out")??;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let (stdout, stderr) = (text(&output.stdout), text(&output.stderr));
        print!("{stdout}{stderr}");
        ensure!(output.status.success(), "{}: {stdout}{stderr}", output.status);
        Ok(())
    }

    async fn run_commands(&mut self, section: &Section) -> Result<()> {
        for command in &section.commands {
            if let Err(error) = self.run(command).await {
                let logs = self.machines.iter().filter(|machine| machine.log_path().exists());
                let logs: String = logs.map(|machine| log_tail(&machine.log_path())).collect();
                bail!("{}: {:?}: {error:#}\n{logs}", section.title, command.line);
            }
        }
        Ok(())
    }
}

impl Machine {
    fn log_path(&self) -> PathBuf {
        self.directory.join("log")
    }

    /// Replaces the standard paths in `text` with this machine's.
    fn localize(&self, text: &str) -> String {
        let path = |name| self.directory.join(name).display().to_string();
        text.replace("/etc/hearth", &path("etc")).replace("/var/lib/hearth", &path("data"))
    }

    /// Returns the arguments of the service, with a localized copy of its configuration.
    fn arguments(&self) -> Result<Vec<String>> {
        let copy = self.directory.join("hearthd.toml");
        std::fs::write(
            &copy,
            self.localize(&std::fs::read_to_string(self.directory.join("etc/hearthd.toml"))?),
        )?;
        Ok(vec![format!("--config={}", copy.display())])
    }

    async fn systemctl(&mut self, action: &str, argument: &str) -> Result<()> {
        match action {
            "set-environment" => self.environment.extend([parse_assignment(argument)]),
            "unset-environment" => {
                drop(self.environment.remove(argument).context("the variable is not set")?)
            }
            "stop" => self.stop().await?,
            "start" => self.start().await?,
            "restart" => {
                self.stop().await?;
                self.start().await?;
            }
            "reload" => self.reload().await?,
            _ => bail!("unknown action"),
        }
        Ok(())
    }

    async fn start(&mut self) -> Result<()> {
        ensure!(self.node.is_none(), "the node is already running");
        let socket_dir = tempfile::tempdir_in(&self.directory)?;
        let path = socket_dir.path().join("notify");
        let socket = UnixDatagram::bind(&path)?;
        let mut environment = Vec::from_iter(self.environment.clone());
        environment.push(("NOTIFY_SOCKET".to_owned(), path.display().to_string()));
        self.node = Some(Process::start_program(
            binary::hearthd()?,
            &self.arguments()?,
            &environment,
            &self.log_path(),
        )?);
        let mut message = [0; 256];
        tokio::time::timeout(READY_TIMEOUT, socket.recv(&mut message))
            .await
            .context("no notification")??;
        ensure!(message.starts_with(b"READY=1\n"), "{}", String::from_utf8_lossy(&message));
        Ok(())
    }

    /// Mirrors the unit's `ExecReload`, and waits until the node has reloaded its files.
    async fn reload(&self) -> Result<()> {
        let check = run_to_exit(
            &[self.arguments()?, vec!["--check-config".to_owned()]].concat(),
            READY_TIMEOUT,
        )
        .await?;
        ensure!(check.status.success(), "{check:?}");
        let reloads = || {
            std::fs::read_to_string(self.log_path())
                .unwrap()
                .matches("reloaded certificates")
                .count()
        };
        let before = reloads();
        self.node.as_ref().context("the node is not running")?.signal(Signal::HUP)?;
        let reloaded = async || {
            ensure!(reloads() > before, log_tail(&self.log_path()));
            Ok(())
        };
        wait::until(READY_TIMEOUT, "the node reloads its files", reloaded).await
    }

    async fn stop(&mut self) -> Result<()> {
        let Some(mut node) = self.node.take() else {
            return Ok(());
        };
        node.signal(Signal::TERM)?;
        node.wait_exit(STOP_TIMEOUT).await.map(drop)
    }
}

fn parse_assignment(text: &str) -> (String, String) {
    let (name, value) = text.split_once('=').unwrap();
    (name.to_owned(), value.to_owned())
}

/// Appends `--yes` to commands that would prompt for confirmation.
fn with_confirmation(line: &str) -> String {
    let prompts =
        PROMPTING_COMMANDS.iter().any(|command| line.starts_with(&format!("hearth {command}")));
    if prompts && !line.contains("--yes") { format!("{line} --yes") } else { line.to_owned() }
}

async fn run_section(setup: &Section, section: &Section) -> Result<()> {
    let mut machines = Machines::new()?;
    machines.run_commands(setup).await?;
    for key in KEYS {
        machines
            .run_shell(&format!("hearth kv put {key} value"))
            .await
            .context("write the initial keys")?;
    }
    machines.run_commands(section).await?;
    // The caller would retry an error on a new cluster, and so hide a loss of data.
    let check = "hearth kv get KEY && hearth kv put KEY new";
    retry(async |_| machines.run_shell(check).await.context(section.title.clone())).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: several loopback addresses")]
async fn all_commands_in_operations_guide_work() {
    let (setup, sections): (Vec<_>, Vec<_>) = parse_sections(GUIDES)
        .into_iter()
        .filter(|section| !section.commands.iter().any(|command| command.line.contains(":?}")))
        .partition(|section| section.title == SETUP_SECTION_TITLE);
    assert!(sections.len() >= 15, "the guides have too few sections with commands");
    for section in &sections {
        println!("{}", section.title);
        // A leader change may fail a command or leave its outcome unknown, so retry the whole
        // section.
        retry(async |_| run_section(&setup[0], section).await).await;
    }
}

/// An interactive shell runs the next pasted line after a failure, unless a prompt has consumed it.
/// Braces are for steps that must all run.
#[test]
fn each_block_is_one_command_for_one_machine() {
    for rest in GUIDES.split("```sh\n").skip(1) {
        let (block, _) = rest.split_once("```").unwrap();
        assert!(!block.contains("\n# on "), "give each machine its own block:\n{block}");
        assert!(
            !block.contains("$NODE") || block.contains("${NODE:?}"),
            "NODE may be empty:\n{block}"
        );
        let joined = block.replace("\\\n", "").replace("&&\n", "");
        let commands: Vec<_> = joined.lines().filter(|line| !line.starts_with('#')).collect();
        assert_matches!(commands[..], [_] | ["{", .., "}"], "join the steps with &&:\n{block}");
    }
}

#[test]
fn hearth_commands_appear_only_in_sh_blocks() {
    let mut lines = GUIDES.lines();
    while let Some(line) = lines.next() {
        let Some(language) = line.strip_prefix("```") else {
            continue;
        };
        let block: Vec<&str> = lines.by_ref().take_while(|line| *line != "```").collect();
        let hearth_command = block
            .iter()
            .filter(|line| !LOAD_GENERATORS.iter().any(|command| line.starts_with(command)))
            .find(|line| line.starts_with("hearth ") || line.starts_with("hearthd "));
        assert!(
            language == "sh" || hearth_command.is_none(),
            "mark this block as sh: {hearth_command:?}"
        );
    }
}

#[test]
fn inline_commands_also_appear_in_sh_blocks() {
    let sections = parse_sections(GUIDES);
    let executed_commands: Vec<&str> = sections
        .iter()
        .flat_map(|section| &section.commands)
        .map(|guide_command| guide_command.line.as_str())
        .collect();
    let mut in_code_block = false;
    let sentences = GUIDES.lines().map(str::trim).filter(|line| {
        let is_fence = line.starts_with("```");
        in_code_block ^= is_fence;
        !in_code_block && !is_fence
    });
    let sentences = sentences.collect::<Vec<_>>().join(" ");
    for command in
        sentences.split('`').skip(1).step_by(2).filter(|code| code.starts_with("hearth "))
    {
        let mut elsewhere = COVERED_ELSEWHERE.iter().chain(&LOAD_GENERATORS);
        let is_elsewhere = elsewhere.any(|other| command.starts_with(other));
        assert!(
            is_elsewhere || executed_commands.iter().any(|line| line.starts_with(command)),
            "add this command to an sh block as well: {command}"
        );
    }
}
