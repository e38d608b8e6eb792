//! Creating the bootstrap nodes, and adding, moving and retiring nodes.

use std::net::SocketAddr;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};

use super::Cluster;
use super::node::{INITIAL_CLUSTER_FLAG, Node, base_arguments, node_arguments};
use super::options::{NetworkMode, Options};
use crate::http::Client;
use crate::network::{Network, Relay};
use crate::power_loss::Disk;
use crate::process::Process;
use crate::volume::Volume;
use crate::{address, binary, credentials, seed};

impl Cluster {
    /// Starts an empty node at `peer`, without which no cluster forms. Its member list differs, so it
    /// never joins.
    pub(super) fn start_stand_in(&self, peer: SocketAddr) -> Result<Process> {
        let dir = self.directory().join(format!("stand-in-{}", peer.port()));
        let list = format!("absent={},stand-in={peer}", address::free_address()?);
        let arguments = node_arguments("stand-in", &dir, address::free_address()?, peer, &list);
        Process::start_program(binary::hearthd()?, &arguments, &[], &dir.with_extension("log"))
    }

    /// Prepares the nodes without starting them. Each node gets the initial members in a different
    /// order, which must not matter.
    ///
    /// # Errors
    /// Fails if the server is missing or the storage for its data cannot be created.
    pub fn prepare(options: Options) -> Result<Self> {
        binary::hearthd()?;
        seed::seed();
        let directory = tempfile::Builder::new()
            .prefix("hearth-cluster-")
            .tempdir()
            .context("temporary directory")?;
        let network = (options.network == NetworkMode::Simulated).then(Network::default);
        let mut members = Vec::with_capacity(options.nodes);
        for number in 1..=options.nodes {
            let (name, peer) = (format!("n{number}"), address::free_address()?);
            let relay =
                network.as_ref().map(|network| network.start_relay(&name, peer)).transpose()?;
            members.push((name, address::free_address()?, peer, relay));
        }
        let member_entry = |(name, _, peer, relay): &(String, _, SocketAddr, Option<Relay>)| {
            format!("{name}={}", relay.as_ref().map_or(*peer, |relay| relay.address))
        };
        let mut member_entries: Vec<String> = members.iter().map(member_entry).collect();
        let absent: Vec<String> = (options.nodes + 1..)
            .zip(&options.absent_peers)
            .map(|(number, peer)| format!("n{number}={peer}"))
            .collect();
        let mut cluster = Self {
            nodes: Vec::new(),
            network,
            flags: options.flags,
            token: None,
            etcd_api: options.etcd_api,
            ledger: options.ledger,
            forbids_corruption: false,
            directory,
        };
        if options.authentication {
            let path = cluster.directory().join("tokens.toml");
            credentials::write_token_file(&path)?;
            cluster.flags.push(format!("--security-tokens={}", path.display()));
            if cluster.network.is_some() {
                // The relays read the handshakes.
                cluster.flags.push("--security-peer-allow-plaintext".to_owned());
            }
            cluster.token = Some(credentials::ADMIN_TOKEN);
        }
        for (name, http, peer, relay) in members {
            let mount_point = cluster.directory().join(format!("{name}-volume"));
            let volume = match (options.volume_bytes, options.disk_bytes) {
                (Some(bytes), _) => Some(Volume::mount_tmpfs(&mount_point, bytes)?),
                (None, Some(bytes)) => Some(Volume::mount_ext4(&mount_point, bytes)?),
                (None, None) => None,
            };
            let disk = options
                .power_loss
                .map(|semantics| Disk::mount(&mount_point, semantics))
                .transpose()?;
            let mount_point = volume.as_ref().map(Volume::path).or(disk.as_ref().map(Disk::path));
            let data_dir = mount_point.unwrap_or(cluster.directory()).join(&name);
            let initial = [&member_entries[..], &absent].concat().join(",");
            let arguments = node_arguments(&name, &data_dir, http, peer, &initial);
            let node = Node {
                volume,
                disk,
                relay,
                ..cluster.new_node(name, data_dir, http, peer, arguments)?
            };
            cluster.nodes.push(node);
            member_entries.rotate_left(1);
        }
        Ok(cluster)
    }

    fn new_node(
        &self,
        name: String,
        data_dir: PathBuf,
        http: SocketAddr,
        peer: SocketAddr,
        mut arguments: Vec<String>,
    ) -> Result<Node> {
        let etcd = address::free_address()?;
        if self.etcd_api {
            arguments.extend(["--etcd-listen".to_owned(), etcd.to_string()]);
        }
        let application = self.ledger.then(address::free_address).transpose()?;
        arguments.extend(application.map(|address| format!("--app-listen={address}")));
        arguments.extend(self.flags.iter().cloned());
        let log = self.directory().join(format!("{name}.log"));
        Ok(Node {
            name,
            http,
            peer,
            etcd,
            relay: None,
            is_retired: false,
            data_dir,
            log,
            client: Client::new(http).with_token(self.token),
            application: application.map(Client::new),
            arguments,
            environment: Vec::new(),
            program: self.ledger.then(binary::ledger).transpose()?,
            process: None,
            volume: None,
            disk: None,
        })
    }

    /// Prepares an additional node that joins through the running nodes, and returns its index. The
    /// node is not started. `flags` apply only to this node. `name` may be the name of a node that
    /// it replaces.
    ///
    /// # Errors
    /// Fails if no free address is available.
    pub fn add_node(&mut self, name: &str, flags: &[&str]) -> Result<usize> {
        let (http, peer) = (address::free_address()?, address::free_address()?);
        let relay =
            self.network.as_ref().map(|network| network.start_relay(name, peer)).transpose()?;
        let present = self.nodes.iter().filter(|node| node.is_started());
        let join: Vec<String> = present.map(|node| node.advertised_peer().to_string()).collect();
        let data_dir = self.directory().join(format!("{name}-{}", self.nodes.len() + 1));
        let mut arguments = base_arguments(name, &data_dir, http, peer);
        arguments.extend(["--join".to_owned(), join.join(",")]);
        arguments.extend(flags.iter().map(|flag| (*flag).to_owned()));
        let mut node = self.new_node(name.to_owned(), data_dir, http, peer, arguments)?;
        node.relay = relay;
        // The node that it replaces may have the same name.
        node.log = self.directory().join(format!("{name}-{}.log", self.nodes.len() + 1));
        node.set_flag("--peer-advertise", node.advertised_peer().to_string());
        self.nodes.push(node);
        Ok(self.nodes.len() - 1)
    }

    /// Assigns new addresses to the stopped `nodes` for all later starts, and updates their list of
    /// bootstrap nodes.
    ///
    /// # Errors
    /// Fails if one of the nodes is running or no free address is available.
    pub fn change_addresses(&mut self, nodes: &[usize]) -> Result<()> {
        for i in nodes {
            let (http, peer) = (address::free_address()?, address::free_address()?);
            let node = &mut self.nodes[*i];
            ensure!(!node.is_started(), "{} is running", node.name);
            (node.http, node.peer, node.client) =
                (http, peer, Client::new(http).with_token(self.token));
            node.relay = self
                .network
                .as_ref()
                .map(|network| network.start_relay(&node.name, peer))
                .transpose()?;
            node.set_flag("--http-listen", http.to_string());
            node.set_flag("--peer-listen", peer.to_string());
            node.set_flag("--peer-advertise", node.advertised_peer().to_string());
        }
        let is_bootstrap_node =
            |node: &&Node| node.arguments.iter().any(|argument| argument == INITIAL_CLUSTER_FLAG);
        let bootstrap_nodes = self.nodes.iter().filter(is_bootstrap_node);
        let list: Vec<String> = bootstrap_nodes
            .map(|node| format!("{}={}", node.name, node.advertised_peer()))
            .collect();
        for i in nodes {
            let node = &mut self.nodes[*i];
            if is_bootstrap_node(&&*node) {
                node.set_flag(INITIAL_CLUSTER_FLAG, list.join(","));
            }
        }
        Ok(())
    }

    /// Kills node `i` if it is running, and excludes it from all later cluster-wide operations.
    ///
    /// # Errors
    /// Fails if the process cannot be reaped.
    pub fn retire(&mut self, i: usize) -> Result<()> {
        self.nodes[i].is_retired = true;
        self.nodes[i].kill()
    }
}
