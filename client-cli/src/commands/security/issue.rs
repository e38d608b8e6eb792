//! `hearth security issue`

use std::path::PathBuf;
use std::time::Duration;

use hearthdb_model::terminal::quote_path;
use serde::Serialize;

use super::DIR;
use super::authority::Validity;
use super::certificate::format_expiry;
use super::init::{NodeOutput, check_install_dir};
use super::node::{
    Authorities, Node, NodeAddresses, NodeLocation, Peers, configured_install_dir,
    configured_nodes, copy_shared_files, is_configured, write_config,
};
use crate::support::failure::Failure;
use crate::support::output::{Format, Output};
use crate::support::program::{DEFAULT_PROGRAM, ProgramArgs};
use crate::support::{duration, private_files};

/// Generates the directory for a new node, or renews the certificates of an existing node.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "A new node gets a complete directory, with a configuration that joins the \
        existing nodes. For an existing node, only server.crt, server.key, peer.crt and peer.key \
        change. A running node reloads them automatically.\n\
        With -o json: [{\"name\",\"dir\",\"config\",\"is_new\",\"ends_at\"}]."
)]
pub struct Issue {
    /// Node name, followed by its host names and IP addresses. The first host is advertised
    #[arg(required = true, value_name = "NODE=HOST,…", value_parser = Node::parse)]
    pub nodes: Vec<Node>,
    /// Directory created by `hearth security init`
    #[arg(long, value_name = "DIR", default_value = DIR)]
    pub dir: PathBuf,
    /// Path of a new node's directory on its own machine [default: the same as for the existing
    /// nodes]
    #[arg(long, value_name = "DIR")]
    pub install_dir: Option<PathBuf>,
    /// Validity period of the certificates, limited by that of the CA
    #[arg(
        long,
        value_name = "DURATION",
        default_value = "365d",
        value_parser = duration::parse_long
    )]
    pub valid_for: Duration,
    #[command(flatten)]
    program: ProgramArgs,
}

#[derive(Serialize)]
struct IssueOutput {
    #[serde(flatten)]
    node: NodeOutput,
    /// Whether the node had no configuration before.
    is_new: bool,
    /// Expiry time of the node's certificates.
    ends_at: String,
}

impl Issue {
    /// Writes the node directories and prints the next steps.
    pub fn run(self, output: &mut Output<'_>) -> Result<(), Failure> {
        check_install_dir(self.install_dir.as_deref())?;
        let dir = private_files::absolute_path(&self.dir)?;
        let (authorities, validity) =
            (Authorities::read(&dir)?, Validity::from_now(self.valid_for));
        let mut known_nodes = configured_nodes(&dir)?;
        let install_dir = self.install_dir.clone().or_else(|| configured_install_dir(&dir));
        for node in &self.nodes {
            if let Some(NodeAddresses { http, .. }) = known_nodes
                .get(&node.name)
                .filter(|addresses| !node.certificate_covers(&addresses.http))
            {
                return Err(Failure::Failed(format!(
                    "{} advertises {http}, which the new certificate would not cover. Add that \
                     host, or first change http_advertise and peer_advertise in its hearthd.toml",
                    dir.join(&node.name).display()
                )));
            }
        }
        let mut issued = Vec::new();
        for node in &self.nodes {
            let server = authorities.issue_node_certificates(node, &dir, validity)?;
            let location = NodeLocation::new(&node.name, &dir, install_dir.as_deref());
            let is_new = !is_configured(&node.name, &dir);
            if is_new {
                copy_shared_files(&node.name, &dir)?;
                output.note(
                    "if you edited tokens.toml on the running nodes, copy that file to the new \
                     node",
                );
                let members: Vec<NodeAddresses> = known_nodes.values().cloned().collect();
                let addresses = node.assign_addresses(&members);
                write_config(&addresses, Peers::Existing(&members), &dir, &location)?;
                if members.is_empty() {
                    let file = dir.join(&node.name);
                    output.note(&format!(
                        "the configuration in {} has no join addresses, because no other nodes \
                         were found",
                        file.display()
                    ));
                }
                known_nodes.insert(node.name.clone(), addresses);
            }
            let node = NodeOutput {
                name: node.name.clone(),
                dir: dir.join(&node.name),
                config: location.config_path(),
            };
            issued.push(IssueOutput { node, is_new, ends_at: format_expiry(server.not_after) });
        }
        if output.format == Format::Json {
            return output.json(&issued);
        }
        for IssueOutput { node, is_new, ends_at } in &issued {
            let node_dir = node.dir.display();
            if *is_new {
                let config = quote_path(&node.config);
                output.line(&format!(
                    "created {node_dir}, valid until {ends_at}: copy it to the node's machine and \
                     start the node"
                ))?;
                output.line(&format!("\n  {} --config {config}\n", self.program.quoted()))?;
                if self.program.path().ends_with(DEFAULT_PROGRAM) {
                    output.line(
                        "if the members have their own local program, first install it there, and \
                         copy their compute.local_program_* settings into that file",
                    )?;
                }
            } else {
                output.line(&format!(
                    "renewed {node_dir} until {ends_at}. Copy only server.crt, server.key, \
                     peer.crt and peer.key to its machine"
                ))?;
            }
        }
        Ok(())
    }
}
