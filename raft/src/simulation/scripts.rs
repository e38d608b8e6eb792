//! What a cluster does, as scripts to read: each is beside the module that it is about, with what comes of each command.
//!
//! | command | |
//! |---|---|
//! | `elect` | waits for all nodes that have power, and for a leader; the nodes are `leader`, `follower` and `other` from then on |
//! | `put NODE KEY=VALUE… [once=ID]` | writes through that node, one key after the other, or under an idempotency key |
//! | `many NODE COUNT` | as many writes at the same time, and what became of the log's disk meanwhile |
//! | `get NODE KEY` | a linearizable read |
//! | `look NODE KEY` | what that node has applied |
//! | `log NODE` | where its log begins |
//! | `apart NODE NODE`, `together NODE NODE` | holds back what they send to each other, and lets it through |
//! | `off NODE…`, `on NODE…` | takes the power, and gives it back |
//! | `wait TIME` | |
//!
//! `UPDATE_GOLDENFILES=1 cargo test -p hearth-raft --lib scripts` writes what comes of them now.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::error::Error;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use goldenscript::{Command, Context, Runner};
use tempfile::TempDir;
use turmoil::Sim;

use crate::command::op::Op;
use crate::command::reply::Reply;
use crate::consensus::outcome::Written;
use crate::simulation::begin;
use crate::simulation::world::{Ask, NODES, World};
use crate::store::Store;
use crate::store::errors::WriteError;

/// For how long a command may take: longer than a request.
const ANSWER_MAX: Duration = Duration::from_secs(10);
/// Until all know who leads.
const SETTLING: Duration = Duration::from_millis(500);

struct Script {
    sim: Sim<'static>,
    world: Rc<World>,
    _disks: TempDir,
    /// `leader`, `follower` and `other`.
    roles: [&'static str; 3],
    off: BTreeSet<&'static str>,
}

type Outcome<T> = Result<T, Box<dyn Error>>;

impl Script {
    fn new() -> Self {
        let (sim, world, disks) = begin(1, World { is_scripted: true, ..World::new() });
        Self { sim, world, _disks: disks, roles: NODES, off: BTreeSet::new() }
    }

    fn node(&self, role: Option<&str>) -> Outcome<&'static str> {
        let role = role.ok_or("which node?")?;
        let place = ["leader", "follower", "other"].iter().position(|known| *known == role);
        Ok(self.roles[place.ok_or_else(|| format!("{role}: leader, follower or other"))?])
    }

    fn wait(&mut self, time: Duration) -> Outcome<()> {
        let until = self.sim.elapsed() + time;
        while self.sim.elapsed() < until {
            self.sim.step().map_err(|error| error.to_string())?;
        }
        Ok(())
    }

    fn elect(&mut self) -> Outcome<()> {
        loop {
            self.wait(Duration::from_millis(10))?;
            let stores = self.world.stores.borrow();
            let running = stores.iter().filter_map(|(name, store)| Some((*name, store.upgrade()?.inside())));
            let running: Vec<_> = running.collect();
            if running.len() + self.off.len() < NODES.len() {
                continue;
            }
            let newest = running.into_iter().max_by_key(|(_, inside)| (inside.term, inside.leads));
            if let Some((leader, _)) = newest.filter(|(_, inside)| inside.leads) {
                let mut others = NODES.into_iter().filter(|name| *name != leader);
                self.roles = [leader, others.next().unwrap(), others.next().unwrap()];
                break;
            }
        }
        self.wait(SETTLING)
    }

    /// Has `ask` answered by a node's store.
    fn ask<T: 'static, F: Future<Output = T> + 'static>(
        &mut self,
        node: &'static str,
        ask: impl FnOnce(Arc<Store>) -> F + 'static,
    ) -> Outcome<T> {
        let answer = Rc::new(RefCell::new(None));
        let place = Rc::clone(&answer);
        let ask: Ask =
            Box::new(move |store| Box::pin(async move { *place.borrow_mut() = Some(ask(store).await) }));
        self.world.asks.borrow_mut().entry(node).or_default().push(ask);
        let until = self.sim.elapsed() + ANSWER_MAX;
        while answer.borrow().is_none() && self.sim.elapsed() < until {
            self.wait(Duration::from_millis(1))?;
        }
        answer.take().ok_or_else(|| "the node does not answer: has it power?".into())
    }

    fn inside<T>(&self, node: &'static str, look: impl FnOnce(&Store) -> T) -> Outcome<T> {
        let store = self.world.stores.borrow().get(node).and_then(std::sync::Weak::upgrade);
        Ok(look(&*store.ok_or("the node has no power")?))
    }
}

fn put(key: &str, value: &str) -> Op {
    Op::Put { key: key.into(), value: value.to_owned().into(), content_type: String::new() }
}

fn told(written: Result<Written, WriteError>) -> String {
    match written {
        Ok(Written { reply: Reply::KeyReused, .. }) => {
            "refused: the idempotency key was used for another write".into()
        }
        Ok(Written { replayed: true, .. }) => "was written before".into(),
        Ok(_) => "written".into(),
        Err(WriteError::OutcomeUnknown { .. }) => "nobody knows whether it is written".into(),
        Err(error) => format!("not written: {error}"),
    }
}

impl Runner for Script {
    type Command = Command;

    fn run(&mut self, command: &Command, _: &Context) -> Outcome<String> {
        let mut arguments = command.consume_args();
        let mut answers = Vec::new();
        match command.name.as_str() {
            "elect" => self.elect()?,
            "put" => {
                let node = self.node(arguments.next_pos())?;
                let once = arguments.take_key("once").map(str::to_owned);
                while let Some((key, value)) = arguments.next_key() {
                    let (op, once) = (put(key, value), once.clone());
                    answers.push(told(self.ask(node, move |store| async move {
                        match once {
                            Some(id) => {
                                store
                                    .write_once(
                                        &Default::default(),
                                        &op,
                                        &id.parse().unwrap(),
                                        Duration::ZERO,
                                    )
                                    .await
                            }
                            None => store.write(&op).await,
                        }
                    })?));
                }
            }
            "many" => {
                let node = self.node(arguments.next_pos())?;
                let count: usize = arguments.next_pos().ok_or("how many?")?.parse()?;
                let before = self.inside(node, Store::log_groups)?;
                let written = self.ask(node, move |store| async move {
                    let ops: Vec<Op> = (0..count).map(|number| put(&format!("many/{number}"), "x")).collect();
                    join_all(ops.iter().map(|op| store.write(op)))
                        .await
                        .into_iter()
                        .filter(Result::is_ok)
                        .count()
                })?;
                let groups = self.inside(node, Store::log_groups)? - before;
                answers.push(format!("{written} written, and the log synced {groups} times"));
            }
            "get" => {
                let (node, key) =
                    (self.node(arguments.next_pos())?, arguments.next_pos().ok_or("which key?")?.to_owned());
                answers.push(self.ask(node, move |store| async move {
                    match store.linearizable_view().await {
                        Ok(view) => value(&view, &key),
                        Err(error) => format!("no answer: {error}"),
                    }
                })?);
            }
            "look" => {
                let (node, key) =
                    (self.node(arguments.next_pos())?, arguments.next_pos().ok_or("which key?")?);
                answers.push(self.inside(node, |store| value(&store.own_view(), key))?);
            }
            "log" => {
                let node = self.node(arguments.next_pos())?;
                answers.push(match self.inside(node, Store::inside)?.purged {
                    0 => "whole".to_owned(),
                    _ => "its beginning is purged".to_owned(),
                });
            }
            "apart" | "together" => {
                let pair = (self.node(arguments.next_pos())?, self.node(arguments.next_pos())?);
                match command.name.as_str() {
                    "apart" => self.sim.hold(pair.0, pair.1),
                    _ => self.sim.release(pair.0, pair.1),
                }
            }
            "off" | "on" => {
                while let Some(role) = arguments.next_pos() {
                    let node = self.node(Some(role))?;
                    if command.name == "off" {
                        self.off.insert(node);
                        self.sim.crash(node);
                    } else if self.off.remove(node) {
                        self.sim.bounce(node);
                    }
                }
            }
            "wait" => self.wait(humantime::parse_duration(arguments.next_pos().ok_or("how long?")?)?)?,
            other => return Err(format!("no command {other}").into()),
        }
        arguments.reject_next()?;
        Ok(answers.join("\n"))
    }
}

fn value(view: &crate::state::contents::View, key: &str) -> String {
    view.keys.get(key).map_or("nothing".into(), |record| String::from_utf8_lossy(record.value()).into_owned())
}

/// The path of the script that a child process runs.
const SCRIPT: &str = "HEARTH_SCRIPT";

/// Executes itself once per script, because a simulation is deterministic only in a new process.
#[test]
fn golden_scripts() {
    match std::env::var(SCRIPT) {
        Ok(path) => goldenscript::run(&mut Script::new(), path).unwrap(),
        Err(_) => run_each_in_a_child(),
    }
}

fn run_each_in_a_child() {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let scripts =
        ["consensus/read_index.txt", "consensus/rounds.txt", "log/recovery.txt", "state/idempotency.txt"];
    let failed: Vec<String> = scripts
        .iter()
        .map(|script| source.join(script))
        .filter_map(|script: PathBuf| {
            let output =
                super::alone("simulation::scripts::golden_scripts", SCRIPT, script.to_str().unwrap());
            (!output.1).then_some(output.0)
        })
        .collect();
    assert!(failed.is_empty(), "{}", failed.join("\n"));
}
