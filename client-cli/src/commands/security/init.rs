//! `hearth security init`

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use hearth_client::tokens::Role;
use hearthdb_model::terminal::{quote_path, shell_quote};
use serde::Serialize;

use super::DIR;
use super::authority::{CertificateAuthority, Subject, Validity};
use super::node::{
    Authorities, Node, NodeAddresses, NodeLocation, Peers, copy_shared_files, write_config,
};
use super::secret::{generate_secret, generate_token_file, random_bytes};
use crate::support::failure::Failure;
use crate::support::output::{Format, Output};
use crate::support::program::{DEFAULT_PROGRAM, ProgramArgs};
use crate::support::{duration, private_files};

/// Name of the initial token and client certificate.
const ADMIN: &str = "admin";

/// Generates the security files for a new multi-host cluster: CAs, certificates, a peer secret, an
/// admin token, and a configuration directory for each node.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: hearth security init n1=10.0.0.1,node1.example n2=10.0.0.2 \
        n3=10.0.0.3\n\n  ca.crt ca.key             CA for the nodes' HTTPS certificates and for \
        client certificates\n  peer-ca.crt peer-ca.key   CA for peers; any holder of a peer \
        certificate can join the cluster\n  peer.secret               shared secret with which \
        nodes authenticate each other\n  admin.token tokens.toml   an admin token, and its hash \
        for the nodes\n  admin.crt admin.key       a client certificate with the admin role\n  \
        n1/ n2/ …                 the files for each node, to be copied to its machine\n\n\
        Keep both CA keys here: no node needs them. Nodes on the same host get consecutive \
        ports.\n\
        With -o json: \
        {\"dir\",\"ca\",\"token_file\",\"endpoints\":[],\"nodes\":[{\"name\",\"dir\",\"config\"}]}.")]
pub struct Init {
    /// Node name, followed by its host names and IP addresses. The first host is advertised
    #[arg(required = true, value_name = "NODE=HOST,…", value_parser = Node::parse)]
    pub nodes: Vec<Node>,
    /// Directory to create. Must not exist yet
    #[arg(long, value_name = "DIR", default_value = DIR)]
    pub dir: PathBuf,
    /// Path of each node's directory on its own machine [default: the path where it is generated]
    #[arg(long, value_name = "DIR")]
    pub install_dir: Option<PathBuf>,
    /// Validity period of the certificates
    #[arg(
        long,
        value_name = "DURATION",
        default_value = "365d",
        value_parser = duration::parse_long
    )]
    pub valid_for: Duration,
    /// Validity period of the CAs
    #[arg(
        long,
        value_name = "DURATION",
        default_value = "3650d",
        value_parser = duration::parse_long
    )]
    pub ca_valid_for: Duration,
    #[command(flatten)]
    program: ProgramArgs,
}

#[derive(Serialize)]
struct InitOutput {
    dir: PathBuf,
    ca: PathBuf,
    token_file: PathBuf,
    endpoints: Vec<String>,
    nodes: Vec<NodeOutput>,
}

/// JSON output for one node's directory.
#[derive(Serialize)]
pub(super) struct NodeOutput {
    pub(super) name: String,
    pub(super) dir: PathBuf,
    /// Path of the configuration file on the node's machine.
    pub(super) config: PathBuf,
}

impl Init {
    /// Creates the directory and prints the next steps.
    pub fn run(self, output: &mut Output<'_>) -> Result<(), Failure> {
        let mut names = BTreeSet::new();
        if let Some(duplicate) = self.nodes.iter().find(|node| !names.insert(&node.name)) {
            return Err(Failure::Usage(format!("duplicate node name {}", duplicate.name)));
        }
        check_install_dir(self.install_dir.as_deref())?;
        let dir = private_files::absolute_path(&self.dir)?;
        if dir.symlink_metadata().is_ok() {
            let path = dir.display();
            let message = format!(
                "{path} already exists: use `hearth security issue` to add nodes, or choose \
                 another --dir"
            );
            return Err(Failure::Failed(message));
        }
        if let Some(parent) = dir.parent() {
            private_files::create_dirs(parent)?;
        }
        private_files::create_dir(&dir)?;
        let result = self.generate(&dir);
        if result.is_err() {
            // Remove the incomplete directory created above. The original error matters more than a
            // failure to remove it.
            drop(fs::remove_dir_all(&dir));
        }
        self.print_next_steps(&dir, &result?, output)
    }

    /// Generates all files in `dir`.
    fn generate(&self, dir: &Path) -> Result<Vec<NodeAddresses>, Failure> {
        // Distinguishes the CAs of different clusters in browsers and in `security show`.
        let ca_suffix = hex::encode(random_bytes::<4>()?);
        let validity = Validity::from_now(self.valid_for);
        let ca_validity = Validity::from_now(self.ca_valid_for);
        let (http, ca) =
            CertificateAuthority::create(&format!("Hearth CA {ca_suffix}"), ca_validity)?;
        let (peer, peer_ca) =
            CertificateAuthority::create(&format!("Hearth peer CA {ca_suffix}"), ca_validity)?;
        let authorities = Authorities { http, peer };
        ca.write(dir, "ca")?;
        peer_ca.write(dir, "peer-ca")?;
        authorities.http.issue(Subject::Client { name: ADMIN }, validity)?.write(dir, ADMIN)?;

        let (token, token_file) = generate_token_file(ADMIN, Role::Admin)?;
        private_files::write(&dir.join("tokens.toml"), &token_file)?;
        private_files::write(&dir.join("admin.token"), &format!("{token}\n"))?;
        private_files::write(&dir.join("peer.secret"), &format!("{}\n", generate_secret()?))?;

        let mut members = Vec::new();
        for node in &self.nodes {
            authorities.issue_node_certificates(node, dir, validity)?;
            copy_shared_files(&node.name, dir)?;
            members.push(node.assign_addresses(&members));
        }
        for member in &members {
            write_config(member, Peers::Initial(&members), dir, &self.location(member, dir))?;
        }
        Ok(members)
    }

    fn location(&self, member: &NodeAddresses, dir: &Path) -> NodeLocation {
        NodeLocation::new(&member.name, dir, self.install_dir.as_deref())
    }

    /// Prints what was generated and the commands to run next.
    fn print_next_steps(
        &self,
        dir: &Path,
        members: &[NodeAddresses],
        output: &mut Output<'_>,
    ) -> Result<(), Failure> {
        let nodes = members.iter().map(|member| NodeOutput {
            name: member.name.clone(),
            dir: dir.join(&member.name),
            config: self.location(member, dir).config_path(),
        });
        let result = InitOutput {
            dir: dir.to_owned(),
            ca: dir.join("ca.crt"),
            token_file: dir.join("admin.token"),
            endpoints: members.iter().map(|member| format!("https://{}", member.http)).collect(),
            nodes: nodes.collect(),
        };
        if output.format == Format::Json {
            return output.json(&result);
        }
        output.line(&format!(
            "created {}: keep it private, because it grants full access to the cluster",
            dir.display()
        ))?;
        match &self.install_dir {
            None => output.line(
                "copy each node's directory to the same path on its machine, and start the node:\n",
            )?,
            Some(install_path) => {
                let install_path = install_path.display();
                output.line(&format!(
                    "copy the contents of each node's directory to {install_path} on its machine, \
                     and start the node:\n"
                ))?;
            }
        }
        let program = self.program.quoted();
        let commands: BTreeSet<String> = result
            .nodes
            .iter()
            .map(|node| format!("  {program} --config {}", quote_path(&node.config)))
            .collect();
        commands.iter().try_for_each(|command| output.line(command))?;
        if let Some(first) = members.iter().min_by_key(|member| &member.name) {
            let data_dir = quote_path(&self.location(first, dir).data_dir());
            let flag = if program == DEFAULT_PROGRAM {
                String::new()
            } else {
                format!(" --program {program}")
            };
            output.line(&format!(
                "\n\
                 then create the cluster, once, on the machine of {}:\n\n  hearth cluster \
                 bootstrap --data-dir {data_dir}{flag}",
                first.name
            ))?;
        }
        let options = format!(
            "--endpoints {} --ca {} --token-file {}",
            shell_quote(&result.endpoints.join(",")),
            quote_path(&result.ca),
            quote_path(&result.token_file),
        );
        output.line(&format!("\nthen check the cluster:\n\n  hearth {options} status"))?;
        output.line(&format!(
            "\n\
             or save these options as a context, so that `hearth status` is enough:\n\n  hearth \
             context add main {options}"
        ))
    }
}

/// Checks that the install directory is absolute, because it refers to another machine.
pub(super) fn check_install_dir(dir: Option<&Path>) -> Result<(), Failure> {
    match dir {
        Some(dir) if !dir.is_absolute() => {
            Err(Failure::Usage(format!("--install-dir {} must be an absolute path", dir.display())))
        }
        _ => Ok(()),
    }
}
