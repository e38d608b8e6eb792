//! Runs every `sh` block of `docs/operations.md` against real nodes with TLS and tokens. Each section starts from the
//! cluster that "Create a cluster" builds, and must leave its data intact.
//!
//! `# on host4` and `# on every node` select the machines for the lines that follow. The simulation differs from real
//! machines as follows:
//!
//! - Each host is a loopback address, and its `/etc/hearth` and `/var/lib/hearth` are temporary directories.
//! - All machines share one working directory and one user.
//! - `systemctl` is this test. Like systemd, it waits for the node's readiness notification.
//! - `--yes` is added to commands that would prompt.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use hearth_testing::address::own_loopback;
use hearth_testing::cluster::{READY_BOUND, STOP_BOUND};
use hearth_testing::process::{self, Process, log_tail, run_to_exit};
use hearth_testing::{binary, wait};
use rustix::process::Signal;
use tempfile::TempDir;
use tokio::net::UnixDatagram;

const DOCUMENT: &str = include_str!("../../../../docs/operations.md");
/// The section that the others build on.
const SETUP: &str = "## Create a cluster";
/// What `hearth` does only after a question.
const ASKING: [&str; 10] = [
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
/// Keys that the document's `KEY` and `PREFIX` mean.
const KEYS: [&str; 2] = ["KEY", "PREFIX/1"];
/// Commands that other guides are about.
const ELSEWHERE: [&str; 2] = ["hearth check", "hearth security"];
/// How long a command may take.
const COMMAND_BOUND: Duration = Duration::from_secs(60);
/// Machines with a node before the first command.
const FOUNDERS: usize = 3;
const MACHINES: usize = 5;

/// A chapter's part with commands.
struct Section {
    title: String,
    commands: Vec<Typed>,
}

/// A line, and the number of the machine that it is typed on; 0 for the administrator's.
#[derive(Debug, Clone)]
struct Typed {
    machine: usize,
    line: String,
}

/// The sections that have blocks marked `sh`.
fn sections(document: &str) -> Vec<Section> {
    let mut sections: Vec<Section> = Vec::new();
    let joined = document.replace("\\\n", " ");
    let mut lines = joined.lines();
    while let Some(line) = lines.next() {
        if line.starts_with("## ") || line.starts_with("### ") {
            sections.push(Section { title: line.to_owned(), commands: Vec::new() });
        } else if line == "```sh" {
            let block: Vec<&str> = lines.by_ref().take_while(|line| *line != "```").collect();
            for group in block.chunk_by(|_, next| !next.starts_with("# on ")) {
                let machines = match group[0].strip_prefix("# on ") {
                    None | Some("the admin machine") => vec![0],
                    Some("every node" | "every node, one at a time") => (1..=FOUNDERS).collect(),
                    Some(hosts) => {
                        hosts.split(" and ").map(|host| host["host".len()..].parse().unwrap()).collect()
                    }
                };
                for machine in machines {
                    let typed = group.iter().filter(|line| !line.starts_with('#'));
                    let typed = typed.map(|line| Typed { machine, line: (*line).to_owned() });
                    sections.last_mut().unwrap().commands.extend(typed);
                }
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

    async fn run(&mut self, Typed { machine: number, line }: &Typed) -> Result<()> {
        let IpAddr::V4(own) = own_loopback() else { bail!("the loopback address is not IPv4") };
        let [_, _, third, fourth] = own.octets();
        let mut line = line.replace("-o hearth ", "").replace("$NODE", &format!("n{number}"));
        for host in 1..=MACHINES {
            line = line.replace(&format!("host{host}"), &format!("127.{}.{third}.{fourth}", 10 + host));
        }
        let machine = number.checked_sub(1).map(|index| &mut self.machines[index]);
        let line = machine.as_ref().map_or(line.clone(), |machine| machine.localize(&line));
        println!("  host{number}: {line}");
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            ["export", ref assignments @ ..] => {
                self.variables.extend(assignments.iter().map(|text| assignment(text)));
                Ok(())
            }
            ["unset", name] => self.variables.remove(name).map(drop).context("it is not set"),
            ["systemctl", action, argument] => machine.context("no host")?.systemctl(action, argument).await,
            _ => self.shell(&agreed(&line)).await,
        }
    }

    /// Runs a line in a shell that finds `hearth`, and wants it to succeed.
    async fn shell(&self, line: &str) -> Result<()> {
        let hearth = binary::hearth()?;
        let programs = hearth.parent().context("a directory")?;
        let path = format!("{}:{}", programs.display(), std::env::var("PATH")?);
        let mut command = tokio::process::Command::from(process::command("sh".as_ref(), &[]));
        command.args(["-c", line]).envs(&self.variables).env("PATH", path).stdin(Stdio::null());
        command.env("XDG_CONFIG_HOME", self.directory.path());
        let output = command.kill_on_drop(true).current_dir(self.directory.path()).output();
        let output = tokio::time::timeout(COMMAND_BOUND, output).await.context("it does not end")??;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let (stdout, stderr) = (text(&output.stdout), text(&output.stderr));
        print!("{stdout}{stderr}");
        ensure!(output.status.success(), "{}: {stdout}{stderr}", output.status);
        Ok(())
    }

    async fn follow(&mut self, section: &Section) -> Result<()> {
        for typed in &section.commands {
            if let Err(error) = self.run(typed).await {
                let logs = self.machines.iter().filter(|machine| machine.log().exists());
                let logs: String = logs.map(|machine| log_tail(&machine.log())).collect();
                bail!("{}: {:?}: {error:#}\n{logs}", section.title, typed.line);
            }
        }
        Ok(())
    }
}

impl Machine {
    fn log(&self) -> PathBuf {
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
            "set-environment" => self.environment.extend([assignment(argument)]),
            "unset-environment" => drop(self.environment.remove(argument).context("it is not set")?),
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
        ensure!(self.node.is_none(), "its node runs already");
        let socket_dir = tempfile::tempdir_in(&self.directory)?;
        let path = socket_dir.path().join("notify");
        let socket = UnixDatagram::bind(&path)?;
        let mut environment = Vec::from_iter(self.environment.clone());
        environment.push(("NOTIFY_SOCKET".to_owned(), path.display().to_string()));
        self.node =
            Some(Process::start_program(binary::hearthd()?, &self.arguments()?, &environment, &self.log())?);
        let mut message = [0; 256];
        tokio::time::timeout(READY_BOUND, socket.recv(&mut message)).await.context("no notification")??;
        ensure!(message.starts_with(b"READY=1\n"), "{}", String::from_utf8_lossy(&message));
        Ok(())
    }

    /// Follows `ExecReload` of the unit, and waits until the node has read its files.
    async fn reload(&self) -> Result<()> {
        let check =
            run_to_exit(&[self.arguments()?, vec!["--check-config".to_owned()]].concat(), READY_BOUND)
                .await?;
        ensure!(check.status.success(), "{check:?}");
        let reloads = || std::fs::read_to_string(self.log()).unwrap().matches("were read again").count();
        let before = reloads();
        self.node.as_ref().context("its node is not running")?.signal(Signal::HUP)?;
        let reloaded = async || if reloads() > before { Ok(()) } else { Err(log_tail(&self.log())) };
        wait::until(READY_BOUND, "the node reloads its files", reloaded).await
    }

    async fn stop(&mut self) -> Result<()> {
        let Some(mut node) = self.node.take() else { return Ok(()) };
        node.signal(Signal::TERM)?;
        node.wait_exit(STOP_BOUND).await.map(drop)
    }
}

fn assignment(text: &str) -> (String, String) {
    let (name, value) = text.split_once('=').unwrap();
    (name.to_owned(), value.to_owned())
}

/// With `--yes` where somebody would be asked.
fn agreed(line: &str) -> String {
    let asks = ASKING.iter().any(|command| line.starts_with(&format!("hearth {command}")));
    if asks && !line.contains("--yes") { format!("{line} --yes") } else { line.to_owned() }
}

async fn run_section(setup: &Section, section: &Section) -> Result<()> {
    let mut machines = Machines::new()?;
    machines.follow(setup).await?;
    for key in KEYS {
        machines.shell(&format!("hearth kv put {key} value")).await.context("the keys to begin with")?;
    }
    machines.follow(section).await?;
    machines.shell("hearth kv get KEY && hearth kv put KEY new").await.context(section.title.clone())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: several loopback addresses")]
async fn every_command_of_the_operations_guide_works() {
    let (setup, sections): (Vec<_>, Vec<_>) =
        sections(DOCUMENT).into_iter().partition(|section| section.title == SETUP);
    assert!(sections.len() >= 15, "the guide has lost its commands");
    for section in &sections {
        println!("{}", section.title);
        // A change of the leader may fail a command, or leave open whether it was done: then all begins again.
        wait::retry(wait::ROUNDS, async |_| run_section(&setup[0], section).await).await.unwrap();
    }
}

/// What no block here is for: those of the containers, which `.ci/checks/compose` starts, and queries.
#[test]
fn no_command_hides_in_a_block_that_is_not_run() {
    let mut lines = DOCUMENT.lines();
    while let Some(line) = lines.next() {
        let Some(language) = line.strip_prefix("```") else { continue };
        let block: Vec<&str> = lines.by_ref().take_while(|line| *line != "```").collect();
        let hidden = block.iter().find(|line| line.starts_with("hearth ") || line.starts_with("hearthd "));
        assert!(language == "sh" || hidden.is_none(), "mark this block as sh: {hidden:?}");
    }
}

#[test]
fn no_command_stands_in_a_sentence_alone() {
    let sections = sections(DOCUMENT);
    let run: Vec<&str> =
        sections.iter().flat_map(|section| &section.commands).map(|typed| typed.line.as_str()).collect();
    let mut is_block = false;
    let sentences = DOCUMENT.lines().map(str::trim).filter(|line| {
        let is_fence = line.starts_with("```");
        is_block ^= is_fence;
        !is_block && !is_fence
    });
    let sentences = sentences.collect::<Vec<_>>().join(" ");
    for command in sentences.split('`').skip(1).step_by(2).filter(|code| code.starts_with("hearth ")) {
        let is_elsewhere = ELSEWHERE.iter().any(|other| command.starts_with(other));
        assert!(
            is_elsewhere || run.iter().any(|line| line.starts_with(command)),
            "have it in a block marked sh as well: {command}"
        );
    }
}
