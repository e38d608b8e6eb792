//! `hearth security init`

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::Serialize;

use super::DIR;
use super::authority::{Authority, Lifetime, Subject};
use super::node::{Authorities, Home, Node, Others, Place, configure, copy_shared_files};
use super::secret::{CertificateEntry, TOKEN_FILE_COMMENT, TokenFile, hex, random, secret, token};
use crate::commands::duration;
use crate::commands::failure::Failure;
use crate::commands::output::{Format, Output};
use crate::commands::private;
use crate::commands::text::shell_word;
use crate::tokens::Role;

/// The name of the first token, and of the first client certificate.
const ADMIN: &str = "admin";

/// Makes all that a new cluster needs to listen on a network: CAs, certificates, a secret, a token, and a folder for each
/// node with its configuration.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
For instance: hearth security init n1=10.0.0.1,node1.example n2=10.0.0.2 n3=10.0.0.3

  ca.crt ca.key             the CA of what nodes show to clients, and of clients
  peer-ca.crt peer-ca.key   the CA of nodes: who has a certificate of it can be a member
  peer.secret               what nodes prove to each other that they know
  admin.token tokens.toml   a token that may do everything, and what the nodes keep of it
  admin.crt admin.key       a client certificate with the admin role
  n1/ n2/ …                 what each node needs, to be copied to its machine

The keys of both CAs stay here: no node needs them. Nodes on one host get ports one after the other.
With -o json: {\"dir\",\"ca\",\"token_file\",\"endpoints\":[],\"nodes\":[{\"name\",\"dir\",\"config\"}]}.")]
pub struct Init {
    /// Each node: its name, then the names and addresses at which others reach it, the usual one first
    #[arg(required = true, value_name = "NODE=HOST,…", value_parser = Node::parse)]
    pub nodes: Vec<Node>,
    /// The directory to make; it must not be there yet
    #[arg(long, value_name = "DIR", default_value = DIR)]
    pub dir: PathBuf,
    /// Where each node's folder will be on its own machine [default: it stays where it is made]
    #[arg(long, value_name = "DIR")]
    pub install_dir: Option<PathBuf>,
    /// How long certificates are good
    #[arg(long, value_name = "DURATION", default_value = "365d", value_parser = duration::parse_long)]
    pub valid_for: Duration,
    /// How long the CAs are good
    #[arg(long, value_name = "DURATION", default_value = "3650d", value_parser = duration::parse_long)]
    pub ca_valid_for: Duration,
}

#[derive(Serialize)]
struct Shown {
    dir: PathBuf,
    ca: PathBuf,
    token_file: PathBuf,
    endpoints: Vec<String>,
    nodes: Vec<ShownNode>,
}

/// A node's folder.
#[derive(Serialize)]
pub(super) struct ShownNode {
    pub(super) name: String,
    pub(super) dir: PathBuf,
    /// Where the node will find its configuration.
    pub(super) config: PathBuf,
}

impl Init {
    /// Makes the directory, and says how to go on.
    pub fn run(self, output: &mut Output<'_>) -> Result<(), Failure> {
        let mut names = BTreeSet::new();
        if let Some(twice) = self.nodes.iter().find(|node| !names.insert(&node.name)) {
            return Err(Failure::Usage(format!("there are two nodes {}", twice.name)));
        }
        check_install_dir(self.install_dir.as_deref())?;
        let dir = private::absolute(&self.dir)?;
        if dir.symlink_metadata().is_ok() {
            let there = dir.display();
            let what =
                format!("{there} is there already: `hearth security issue` adds to it, --dir names another");
            return Err(Failure::Failed(what));
        }
        if let Some(parent) = dir.parent() {
            private::create_dirs(parent)?;
        }
        private::create_dir(&dir)?;
        let made = self.fill(&dir);
        if made.is_err() {
            // It was made here, and half of it helps nobody; that it cannot be removed is less than what is told.
            drop(fs::remove_dir_all(&dir));
        }
        self.tell(&dir, &made?, output)
    }

    /// Writes everything to `dir`.
    fn fill(&self, dir: &Path) -> Result<Vec<Place>, Failure> {
        // Tells the CAs of two clusters apart, in browsers and in `security show`.
        let cluster = hex(&random::<4>()?);
        let (lifetime, ca_lifetime) = (Lifetime::of(self.valid_for), Lifetime::of(self.ca_valid_for));
        let (http, ca) = Authority::create(&format!("Hearth CA {cluster}"), ca_lifetime)?;
        let (peer, peer_ca) = Authority::create(&format!("Hearth peer CA {cluster}"), ca_lifetime)?;
        let authorities = Authorities { http, peer };
        ca.write(dir, "ca")?;
        peer_ca.write(dir, "peer-ca")?;
        authorities
            .http
            .sign(Subject::Client { name: ADMIN, role: Role::Admin }, lifetime)?
            .write(dir, ADMIN)?;

        let (token, entry) = token(ADMIN, Role::Admin)?;
        let certificate =
            vec![CertificateEntry { name: ADMIN.to_owned(), role: Role::Admin, revoked: false }];
        let tokens = toml::to_string(&TokenFile { token: vec![entry], certificate })
            .map_err(|error| Failure::Failed(format!("the tokens cannot be written: {error}")))?;
        private::write(&dir.join("tokens.toml"), &format!("{TOKEN_FILE_COMMENT}{tokens}"))?;
        private::write(&dir.join("admin.token"), &format!("{token}\n"))?;
        private::write(&dir.join("peer.secret"), &format!("{}\n", secret()?))?;

        let mut places = Vec::new();
        for node in &self.nodes {
            authorities.certify(node, dir, lifetime)?;
            copy_shared_files(&node.name, dir)?;
            places.push(node.place(&places));
        }
        for place in &places {
            configure(place, Others::Founders(&places), dir, &self.home(place, dir))?;
        }
        Ok(places)
    }

    fn home(&self, place: &Place, dir: &Path) -> Home {
        Home::of(&place.name, dir, self.install_dir.as_deref())
    }

    /// What was made, and the commands that come next.
    fn tell(&self, dir: &Path, places: &[Place], output: &mut Output<'_>) -> Result<(), Failure> {
        let nodes = places.iter().map(|place| ShownNode {
            name: place.name.clone(),
            dir: dir.join(&place.name),
            config: self.home(place, dir).configuration(),
        });
        let shown = Shown {
            dir: dir.to_owned(),
            ca: dir.join("ca.crt"),
            token_file: dir.join("admin.token"),
            endpoints: places.iter().map(|place| format!("https://{}", place.http)).collect(),
            nodes: nodes.collect(),
        };
        if output.format == Format::Json {
            return output.json(&shown);
        }
        let word = |path: &Path| shell_word(&path.display().to_string());
        output.line(&format!("made {}: whoever can read it can do everything", dir.display()))?;
        match &self.install_dir {
            None => output.line("start each node, on its machine with its folder in the same place:\n")?,
            Some(there) => {
                let there = there.display();
                output.line(&format!(
                    "copy what is in each node's folder to {there} on its machine, and start it:\n"
                ))?;
            }
        }
        let commands: BTreeSet<String> =
            shown.nodes.iter().map(|node| format!("  hearthd --config {}", word(&node.config))).collect();
        commands.iter().try_for_each(|command| output.line(command))?;
        if let Some(first) = places.iter().min_by_key(|place| &place.name) {
            let data_dir = word(&self.home(first, dir).data_dir());
            output.line(&format!(
                "\nthen create the cluster, once, on the machine of {}:\n\n  hearth cluster bootstrap --data-dir {data_dir}",
                first.name
            ))?;
        }
        let options = format!(
            "--endpoints {} --ca {} --token-file {}",
            shell_word(&shown.endpoints.join(",")),
            word(&shown.ca),
            word(&shown.token_file),
        );
        output.line(&format!("\nthen ask them:\n\n  hearth {options} status"))?;
        output.line(&format!(
            "\nor keep how, and ask with `hearth status` alone:\n\n  hearth context add main {options}"
        ))
    }
}

/// It is on another machine: only from its root on does it mean anything there.
pub(super) fn check_install_dir(dir: Option<&Path>) -> Result<(), Failure> {
    match dir {
        Some(dir) if !dir.is_absolute() => {
            Err(Failure::Usage(format!("--install-dir {} must begin with a slash", dir.display())))
        }
        _ => Ok(()),
    }
}
