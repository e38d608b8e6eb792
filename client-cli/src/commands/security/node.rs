//! What a node needs: a folder with its certificates, the secrets that all nodes share, and its configuration.

use std::collections::BTreeMap;
use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use rustls::pki_types::ServerName;
use serde::Deserialize;

use super::authority::{Authority, Lifetime, Signed, Subject};
use crate::commands::arguments::name;
use crate::commands::failure::Failure;
use crate::commands::private;
use crate::endpoint::is_loopback;

/// The ports of the first node on a machine.
const HTTP_PORT: u16 = 8080;
const PEER_PORT: u16 = 7080;

/// Its configuration, in its folder.
const CONFIGURATION: &str = "hearthd.toml";
/// What every node has a copy of, from the folder that `security init` made.
const SHARED: [&str; 4] = ["ca.crt", "peer-ca.crt", "peer.secret", "tokens.toml"];
/// The keys of `[security]`, and the files in a node's folder that they name.
const FILES: [(&str, &str); 5] = [
    ("tls_cert", "server.crt"),
    ("tls_key", "server.key"),
    ("client_ca", "ca.crt"),
    ("tokens", "tokens.toml"),
    ("peer_secret", "peer.secret"),
];
/// Those in place of `peer_secret`.
const PEER_FILES: [(&str, &str); 3] =
    [("peer_cert", "peer.crt"), ("peer_key", "peer.key"), ("peer_ca", "peer-ca.crt")];
/// What stands before [`PEER_FILES`], which are comments.
const CERTIFICATES: &str = "
# In place of peer_secret, on all nodes alike: with certificates no node can speak for another one. But they end, and a
# node whose certificate has ended finds the others no more.
";
/// Where a node that is installed as a service keeps its data.
const INSTALLED_DATA: &str = "/var/lib/hearth";

/// A node as it is given: `n1=10.0.0.1,node1.example`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Node {
    /// Its name, which a certificate can have.
    pub name: String,
    /// Names and addresses at which others reach it, without ports; at least one. The first is what others are told.
    pub hosts: Vec<String>,
}

/// Where a node answers, `host:port` each.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub(super) struct Place {
    pub(super) name: String,
    #[serde(rename = "http_advertise")]
    pub(super) http: String,
    #[serde(rename = "peer_advertise")]
    pub(super) peer: String,
}

/// Whom a node meets when it starts with an empty disk.
#[derive(Debug, Clone, Copy)]
pub(super) enum Others<'a> {
    /// All of them begin a cluster together.
    Founders(&'a [Place]),
    /// They are one already.
    Members(&'a [Place]),
}

/// The two CAs of a cluster.
pub(super) struct Authorities {
    /// Of what is shown to clients, and of clients.
    pub(super) http: Authority,
    /// Of nodes among nodes.
    pub(super) peer: Authority,
}

impl Node {
    /// Reads `NAME=HOST,…`.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let (own, hosts) =
            text.split_once('=').ok_or("expected NAME=HOST,… as in n1=10.0.0.1,node1.example")?;
        let own = name(own).map_err(|limit| format!("the name {limit}"))?;
        if ServerName::try_from(own.as_str()).is_err() {
            return Err(format!(
                "{own:?} cannot stand in a certificate: a node's name must be that of a host"
            ));
        }
        let hosts = hosts.split(',').map(|host| {
            let host = host.trim().trim_start_matches('[').trim_end_matches(']');
            match ServerName::try_from(host) {
                Ok(_) => Ok(host.to_owned()),
                Err(_) => Err(format!("{host:?} is no name or address of a host; it has no port here")),
            }
        });
        Ok(Self { name: own, hosts: hosts.collect::<Result<_, _>>()? })
    }

    /// Returns whether a certificate for this node is valid for `address`, a `host:port`.
    pub(super) fn covers(&self, address: &str) -> bool {
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
        is_loopback(host) || self.hosts.iter().chain([&self.name]).any(|own| own.eq_ignore_ascii_case(host))
    }

    /// Where it answers: at the usual ports, or the next ones that no node of `others` has on the same host.
    pub(super) fn place(&self, others: &[Place]) -> Place {
        let host = self.hosts.first().map(String::as_str).unwrap_or_default();
        let free = |first: u16, taken: fn(&Place) -> &str| {
            let mut ports = (first..=u16::MAX).map(|port| address(host, port));
            let free = ports.find(|address| others.iter().all(|other| taken(other) != address));
            free.unwrap_or_else(|| address(host, first))
        };
        let http = free(HTTP_PORT, |other| &other.http);
        Place { name: self.name.clone(), http, peer: free(PEER_PORT, |other| &other.peer) }
    }
}

/// `host:port`, an IPv6 address in brackets.
fn address(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

impl Authorities {
    /// Those in `dir`.
    pub(super) fn read(dir: &Path) -> Result<Self, Failure> {
        Ok(Self { http: Authority::read(dir, "ca")?, peer: Authority::read(dir, "peer-ca")? })
    }

    /// Writes the certificates and keys of `node` to its folder in `dir`, and returns the HTTPS certificate.
    pub(super) fn certify(&self, node: &Node, dir: &Path, lifetime: Lifetime) -> Result<Signed, Failure> {
        let folder = dir.join(&node.name);
        private::create_dirs(&folder)?;
        let Node { name, hosts } = node;
        let peer = self.peer.sign(Subject::Peer { node: name }, lifetime)?;
        let server = self.http.sign(Subject::Server { node: name, hosts }, lifetime)?;
        peer.write(&folder, "peer")?;
        server.write(&folder, "server")?;
        Ok(server)
    }
}

/// Copies the files that all nodes share to the new folder of the node `name`.
///
/// Each comes from the copy in `dir` that changed last, so that an edit to one node's file is not undone.
pub(super) fn copy_shared_files(name: &str, dir: &Path) -> Result<(), Failure> {
    for file in SHARED {
        let newest = copies(file, dir)?
            .into_iter()
            .max_by_key(|path| path.metadata().and_then(|file| file.modified()).ok());
        let from = newest.unwrap_or_else(|| dir.join(file));
        let unreadable = |error| Failure::Failed(format!("cannot read {}: {error}", from.display()));
        private::write(&dir.join(name).join(file), &fs::read_to_string(&from).map_err(unreadable)?)?;
    }
    Ok(())
}

/// Returns the paths of `file` in `dir` and in its node folders, where it exists.
pub(super) fn copies(file: &str, dir: &Path) -> Result<Vec<PathBuf>, Failure> {
    let folders = places(dir)?.into_keys().map(|name| dir.join(name));
    Ok(std::iter::once(dir.to_owned())
        .chain(folders)
        .map(|folder| folder.join(file))
        .filter(|path| path.exists())
        .collect())
}

impl Signed {
    /// Writes `NAME.key` and `NAME.crt`.
    pub(super) fn write(&self, dir: &Path, name: &str) -> Result<(), Failure> {
        private::write(&dir.join(format!("{name}.key")), &self.key)?;
        private::write(&dir.join(format!("{name}.crt")), &self.certificate)
    }
}

/// The nodes that have a configuration in `dir`, by name.
pub(super) fn places(dir: &Path) -> Result<BTreeMap<String, Place>, Failure> {
    let unreadable = |error| Failure::Failed(format!("cannot read {}: {error}", dir.display()));
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(dir).map_err(unreadable)? {
        let file = entry.map_err(unreadable)?.path().join(CONFIGURATION);
        // Not every entry is the folder of a node, and somebody may have changed what is in it.
        let place = fs::read_to_string(file).ok().and_then(|text| toml::from_str::<Place>(&text).ok());
        found.extend(place.map(|place| (place.name.clone(), place)));
    }
    Ok(found)
}

/// Where the nodes in `dir` have their folders on their own machines; `None` when those stay in `dir`.
pub(super) fn installed_in(dir: &Path) -> Option<PathBuf> {
    let there = fs::read_dir(dir).ok()?.filter_map(|entry| {
        let folder = entry.ok()?.path();
        let text = fs::read_to_string(folder.join(CONFIGURATION)).ok()?;
        let configuration: toml::Table = toml::from_str(&text).ok()?;
        let certificate = configuration.get("security")?.get("tls_cert")?.as_str()?;
        Path::new(certificate).parent().filter(|there| *there != folder).map(Path::to_owned)
    });
    there.min()
}

/// Where a node finds its folder.
#[derive(Debug, Clone)]
pub(super) struct Home {
    /// Absolute.
    pub(super) folder: PathBuf,
    /// Whether that is on another machine, where the node is to be a service.
    pub(super) is_elsewhere: bool,
}

impl Home {
    /// That of `name`: `install_dir` on its own machine, else in `dir`.
    pub(super) fn of(name: &str, dir: &Path, install_dir: Option<&Path>) -> Self {
        let folder = install_dir.map_or_else(|| dir.join(name), Path::to_owned);
        Self { folder, is_elsewhere: install_dir.is_some() }
    }

    /// The node's data directory.
    pub(super) fn data_dir(&self) -> PathBuf {
        if self.is_elsewhere { PathBuf::from(INSTALLED_DATA) } else { self.folder.join("data") }
    }

    /// The configuration there.
    pub(super) fn configuration(&self) -> PathBuf {
        self.folder.join(CONFIGURATION)
    }
}

/// Whether the node has a configuration in `dir`, whatever stands in it.
pub(super) fn is_configured(name: &str, dir: &Path) -> bool {
    dir.join(name).join(CONFIGURATION).symlink_metadata().is_ok()
}

/// Writes the configuration of the node at `place` to its folder in `dir`.
pub(super) fn configure(place: &Place, others: Others<'_>, dir: &Path, home: &Home) -> Result<(), Failure> {
    let text = configuration(place, others, home)?;
    private::write(&dir.join(&place.name).join(CONFIGURATION), &text)
}

fn configuration(place: &Place, others: Others<'_>, home: &Home) -> Result<String, Failure> {
    let quoted = |text: &str| toml::Value::from(text).to_string();
    let path = |path: PathBuf| match path.to_str() {
        Some(text) => Ok(quoted(text)),
        None => Err(Failure::Usage(format!("{} is not UTF-8: choose another directory", path.display()))),
    };
    let Place { name, http, peer } = place;
    let others = match others {
        Others::Founders(places) => {
            let all: Vec<String> =
                places.iter().map(|Place { name, peer, .. }| format!("{name}={peer}")).collect();
            ("initial_cluster", quoted(&all.join(",")))
        }
        Others::Members(places) => {
            let all: Vec<String> = places.iter().map(|place| quoted(&place.peer)).collect();
            ("join", format!("[{}]", all.join(", ")))
        }
    };
    let mut text = String::from("# `hearthd --print-config` shows all keys.\n\n");
    for (key, value) in [
        ("name", quoted(name)),
        others,
        ("bootstrap", quoted("manual")),
        ("data_dir", path(home.data_dir())?),
        ("http_listen", quoted(&listen(http))),
        ("http_advertise", quoted(http)),
        ("peer_listen", quoted(&listen(peer))),
        ("peer_advertise", quoted(peer)),
    ] {
        text.push_str(&format!("{key} = {value}\n"));
    }
    text.push_str("\n[security]\n");
    for (key, file) in FILES {
        text.push_str(&format!("{key} = {}\n", path(home.folder.join(file))?));
    }
    text.push_str(CERTIFICATES);
    for (key, file) in PEER_FILES {
        text.push_str(&format!("# {key} = {}\n", path(home.folder.join(file))?));
    }
    Ok(text)
}

/// What a node listens at that is reached at `address`: all of its machine's addresses, or only that one when it is on
/// loopback.
fn listen(address: &str) -> String {
    let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
    let bare = host.trim_start_matches('[').trim_end_matches(']');
    match (is_loopback(bare), bare.contains(':')) {
        (true, _) if bare.parse::<IpAddr>().is_ok() => address.to_owned(),
        (true, _) => format!("127.0.0.1:{port}"),
        (false, true) => format!("[::]:{port}"),
        (false, false) => format!("0.0.0.0:{port}"),
    }
}
