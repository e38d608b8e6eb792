//! `hearth security issue`

use std::path::PathBuf;
use std::time::{Duration, UNIX_EPOCH};

use serde::Serialize;

use super::DIR;
use super::authority::Lifetime;
use super::init::{ShownNode, check_install_dir};
use super::node::{
    Authorities, Home, Node, Others, Place, configure, copy_shared_files, installed_in, is_configured, places,
};
use crate::commands::duration;
use crate::commands::failure::Failure;
use crate::commands::output::{Format, Output};
use crate::commands::private;
use crate::commands::text::shell_word;
use crate::tls::date;

/// Makes the folder of a node that comes later, or renews the certificates of one that is there.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
A new node gets a complete folder, with a configuration that joins the others. For an existing node, only server.crt, \
server.key, peer.crt and peer.key change. A running node reloads them by itself.
With -o json: [{\"name\",\"dir\",\"config\",\"is_new\",\"ends_at\"}].")]
pub struct Issue {
    /// Each node: its name, then the names and addresses at which others reach it, the usual one first
    #[arg(required = true, value_name = "NODE=HOST,…", value_parser = Node::parse)]
    pub nodes: Vec<Node>,
    /// The directory that `hearth security init` made
    #[arg(long, value_name = "DIR", default_value = DIR)]
    pub dir: PathBuf,
    /// Where a new node's folder will be on its own machine [default: where the others have theirs]
    #[arg(long, value_name = "DIR")]
    pub install_dir: Option<PathBuf>,
    /// How long the certificates are good, if the CA is good for so long
    #[arg(long, value_name = "DURATION", default_value = "365d", value_parser = duration::parse_long)]
    pub valid_for: Duration,
}

#[derive(Serialize)]
struct Shown {
    #[serde(flatten)]
    node: ShownNode,
    /// Whether it had no configuration yet.
    is_new: bool,
    /// When its certificates end.
    ends_at: String,
}

impl Issue {
    /// Writes the folders, and says what to do with them.
    pub fn run(self, output: &mut Output<'_>) -> Result<(), Failure> {
        check_install_dir(self.install_dir.as_deref())?;
        let dir = private::absolute(&self.dir)?;
        let (authorities, lifetime) = (Authorities::read(&dir)?, Lifetime::of(self.valid_for));
        let mut known = places(&dir)?;
        let install_dir = self.install_dir.clone().or_else(|| installed_in(&dir));
        for node in &self.nodes {
            if let Some(Place { http, .. }) = known.get(&node.name).filter(|place| !node.covers(&place.http))
            {
                return Err(Failure::Failed(format!(
                    "{} advertises {http}, which the new certificate would not cover. Add that host, or first change \
                     http_advertise and peer_advertise in its hearthd.toml",
                    dir.join(&node.name).display()
                )));
            }
        }
        let mut all = Vec::new();
        for node in &self.nodes {
            let server = authorities.certify(node, &dir, lifetime)?;
            let home = Home::of(&node.name, &dir, install_dir.as_deref());
            let is_new = !is_configured(&node.name, &dir);
            if is_new {
                copy_shared_files(&node.name, &dir)?;
                output.note("if you edited tokens.toml on the running nodes, copy that file to the new node");
                let members: Vec<Place> = known.values().cloned().collect();
                let place = node.place(&members);
                configure(&place, Others::Members(&members), &dir, &home)?;
                if members.is_empty() {
                    let file = dir.join(&node.name);
                    output.note(&format!(
                        "{} does not say whom to join: nobody else is known here",
                        file.display()
                    ));
                }
                known.insert(node.name.clone(), place);
            }
            let node = ShownNode {
                name: node.name.clone(),
                dir: dir.join(&node.name),
                config: home.configuration(),
            };
            let ends = server.ends.duration_since(UNIX_EPOCH).unwrap_or_default();
            all.push(Shown { node, is_new, ends_at: date(ends.as_secs()) });
        }
        if output.format == Format::Json {
            return output.json(&all);
        }
        for Shown { node, is_new, ends_at } in &all {
            let folder = node.dir.display();
            if *is_new {
                let config = shell_word(&node.config.display().to_string());
                output.line(&format!(
                    "made {folder}, good until {ends_at}: copy it to its machine, and start the node"
                ))?;
                output.line(&format!("\n  hearthd --config {config}\n"))?;
            } else {
                output.line(&format!(
                    "renewed {folder} until {ends_at}. Copy only server.crt, server.key, peer.crt and peer.key to its machine"
                ))?;
            }
        }
        Ok(())
    }
}
