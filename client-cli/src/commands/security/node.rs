//! Generates a node's directory: its certificates, the shared secrets and its configuration.

use std::collections::BTreeMap;
use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use hearth_client::endpoint::is_loopback;
use hearthdb_api::text::file::read_text_file;
use rustls::pki_types::ServerName;
use serde::Deserialize;

use super::authority::{CertificateAuthority, IssuedCertificate, Subject, Validity};
use crate::support::arguments::name;
use crate::support::failure::Failure;
use crate::support::private_files;

/// Ports of the first node on a machine.
const HTTP_PORT: u16 = 8080;
const PEER_PORT: u16 = 7080;
const ETCD_PORT: u16 = 2379;

/// Name of the configuration file in a node's directory.
const CONFIG_FILE: &str = "hearthd.toml";
/// Files that are copied to every node from the directory created by `security init`.
const SHARED_FILES: [&str; 4] = ["ca.crt", "peer-ca.crt", "peer.secret", "tokens.toml"];
/// The `[security]` settings, and the files in a node's directory that they refer to.
const SECURITY_FILES: [(&str, &str); 5] = [
    ("tls_cert", "server.crt"),
    ("tls_key", "server.key"),
    ("client_ca", "ca.crt"),
    ("tokens", "tokens.toml"),
    ("peer_secret", "peer.secret"),
];
/// The settings that can replace `peer_secret`.
const PEER_TLS_FILES: [(&str, &str); 3] =
    [("peer_cert", "peer.crt"), ("peer_key", "peer.key"), ("peer_ca", "peer-ca.crt")];
/// Comment written above the commented-out [`PEER_TLS_FILES`] settings.
const PEER_TLS_COMMENT: &str = "\n# Alternative to peer_secret; all nodes must use the same \
    method. Certificates prevent one node from impersonating\n# another, but they expire, and a \
    node with an expired certificate can no longer reach its peers.\n";
/// Data directory of a node that is installed as a service.
const INSTALLED_DATA_DIR: &str = "/var/lib/hearth";

/// A node as specified on the command line: `n1=10.0.0.1,node1.example`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Node {
    /// The node name, which must be valid in a certificate.
    pub name: String,
    /// Host names and IP addresses, without ports. Never empty. The first one is advertised.
    pub hosts: Vec<String>,
}

/// A node's name and advertised addresses, each as `host:port`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub(super) struct NodeAddresses {
    pub(super) name: String,
    #[serde(rename = "http_advertise")]
    pub(super) http: String,
    #[serde(rename = "peer_advertise")]
    pub(super) peer: String,
}

/// The nodes that a node contacts when it starts with an empty data directory.
#[derive(Debug, Clone, Copy)]
pub(super) enum Peers<'a> {
    /// The initial members, which bootstrap a new cluster together.
    Initial(&'a [NodeAddresses]),
    /// The members of an existing cluster.
    Existing(&'a [NodeAddresses]),
}

/// The two CAs of a cluster.
pub(super) struct Authorities {
    /// Signs server and client certificates.
    pub(super) http: CertificateAuthority,
    /// Signs peer certificates.
    pub(super) peer: CertificateAuthority,
}

impl Node {
    /// Parses `NAME=HOST,…`.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let (node_name, hosts) =
            text.split_once('=').ok_or("expected NAME=HOST,… such as n1=10.0.0.1,node1.example")?;
        let node_name = name(node_name).map_err(|limit| format!("the name {limit}"))?;
        if ServerName::try_from(node_name.as_str()).is_err() {
            return Err(format!(
                "node name {node_name:?} cannot be used in a certificate: it must be a valid host \
                 name"
            ));
        }
        let hosts = hosts.split(',').map(|host| {
            let host = host.trim().trim_start_matches('[').trim_end_matches(']');
            match ServerName::try_from(host) {
                Ok(_) => Ok(host.to_owned()),
                Err(_) => Err(format!(
                    "{host:?} is not a valid host name or IP address; do not include a port"
                )),
            }
        });
        Ok(Self { name: node_name, hosts: hosts.collect::<Result<_, _>>()? })
    }

    /// Returns whether a certificate for this node is valid for `address`, a `host:port`.
    pub(super) fn certificate_covers(&self, address: &str) -> bool {
        let host =
            address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
        is_loopback(host)
            || self.hosts.iter().chain([&self.name]).any(|known| known.eq_ignore_ascii_case(host))
    }

    /// Assigns the default ports, or the next ones that no node in `others` uses on the same host.
    pub(super) fn assign_addresses(&self, others: &[NodeAddresses]) -> NodeAddresses {
        let host = self.hosts.first().map_or_default(String::as_str);
        let free = |first: u16, taken: fn(&NodeAddresses) -> &str| {
            let mut ports = (first..=u16::MAX).map(|port| format_address(host, port));
            let free = ports.find(|address| others.iter().all(|other| taken(other) != address));
            free.unwrap_or_else(|| format_address(host, first))
        };
        let http = free(HTTP_PORT, |other| &other.http);
        NodeAddresses { name: self.name.clone(), http, peer: free(PEER_PORT, |other| &other.peer) }
    }
}

/// Formats `host:port`, with brackets around an IPv6 address.
fn format_address(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

impl Authorities {
    /// Loads both CAs from `dir`.
    pub(super) fn read(dir: &Path) -> Result<Self, Failure> {
        Ok(Self {
            http: CertificateAuthority::load(dir, "ca")?,
            peer: CertificateAuthority::load(dir, "peer-ca")?,
        })
    }

    /// Writes the certificates and keys of `node` to its directory in `dir`, and returns the HTTPS
    /// certificate.
    pub(super) fn issue_node_certificates(
        &self,
        node: &Node,
        dir: &Path,
        validity: Validity,
    ) -> Result<IssuedCertificate, Failure> {
        let node_dir = dir.join(&node.name);
        private_files::create_dirs(&node_dir)?;
        let Node { name, hosts } = node;
        let peer = self.peer.issue(Subject::Peer { node: name }, validity)?;
        let server = self.http.issue(Subject::Server { node: name, hosts }, validity)?;
        peer.write(&node_dir, "peer")?;
        server.write(&node_dir, "server")?;
        Ok(server)
    }
}

/// Copies the files that all nodes share to the new directory of the node `name`.
///
/// Uses the most recently modified copy of each file in `dir`, so that an edit to one node's file
/// is not undone.
pub(super) fn copy_shared_files(name: &str, dir: &Path) -> Result<(), Failure> {
    for file in SHARED_FILES {
        let newest = find_copies(file, dir)?
            .into_iter()
            .max_by_key(|path| path.metadata().and_then(|file| file.modified()).ok());
        let from = newest.unwrap_or_else(|| dir.join(file));
        private_files::write(&dir.join(name).join(file), &private_files::read_text(&from)?)?;
    }
    Ok(())
}

/// Returns the existing copies of `file` in `dir` and in its node directories.
pub(super) fn find_copies(file: &str, dir: &Path) -> Result<Vec<PathBuf>, Failure> {
    let node_dirs = configured_nodes(dir)?.into_keys().map(|name| dir.join(name));
    Ok(std::iter::once(dir.to_owned())
        .chain(node_dirs)
        .map(|directory| directory.join(file))
        .filter(|path| path.exists())
        .collect())
}

impl IssuedCertificate {
    /// Writes `NAME.key` and `NAME.crt`.
    pub(super) fn write(&self, dir: &Path, name: &str) -> Result<(), Failure> {
        private_files::write(&dir.join(format!("{name}.key")), &self.key)?;
        private_files::write(&dir.join(format!("{name}.crt")), &self.certificate)
    }
}

/// Returns the nodes that have a configuration in `dir`, by name.
pub(super) fn configured_nodes(dir: &Path) -> Result<BTreeMap<String, NodeAddresses>, Failure> {
    let read_error = |error| Failure::file("read", dir, error);
    let mut nodes = BTreeMap::new();
    for entry in fs::read_dir(dir).map_err(read_error)? {
        let file = entry.map_err(read_error)?.path().join(CONFIG_FILE);
        // Skip entries that are not node directories, and configurations that no longer parse.
        let addresses =
            read_text_file(file).ok().and_then(|text| toml::from_str::<NodeAddresses>(&text).ok());
        nodes.extend(addresses.map(|addresses| (addresses.name.clone(), addresses)));
    }
    Ok(nodes)
}

/// Returns the install directory configured for the nodes in `dir`, or `None` if they run from
/// `dir` itself.
pub(super) fn configured_install_dir(dir: &Path) -> Option<PathBuf> {
    let candidate = fs::read_dir(dir).ok()?.filter_map(|entry| {
        let node_dir = entry.ok()?.path();
        let text = read_text_file(node_dir.join(CONFIG_FILE)).ok()?;
        let configuration: toml::Table = toml::from_str(&text).ok()?;
        let certificate = configuration.get("security")?.get("tls_cert")?.as_str()?;
        Path::new(certificate)
            .parent()
            .filter(|candidate| *candidate != node_dir)
            .map(Path::to_owned)
    });
    candidate.min()
}

/// The location of a node's directory at run time.
#[derive(Debug, Clone)]
pub(super) struct NodeLocation {
    /// Absolute path of the directory.
    dir: PathBuf,
    /// Whether the node is installed as a service on another machine.
    is_installed: bool,
}

impl NodeLocation {
    /// Returns the location for the node `name`: `install_dir` if given, otherwise its directory in
    /// `dir`.
    pub(super) fn new(name: &str, dir: &Path, install_dir: Option<&Path>) -> Self {
        Self {
            dir: install_dir.map_or_else(|| dir.join(name), Path::to_owned),
            is_installed: install_dir.is_some(),
        }
    }

    /// Returns the node's data directory.
    pub(super) fn data_dir(&self) -> PathBuf {
        if self.is_installed { PathBuf::from(INSTALLED_DATA_DIR) } else { self.dir.join("data") }
    }

    /// Returns the path of the node's configuration file.
    pub(super) fn config_path(&self) -> PathBuf {
        self.dir.join(CONFIG_FILE)
    }
}

/// Returns whether the node has a configuration file in `dir`, regardless of its contents.
pub(super) fn is_configured(name: &str, dir: &Path) -> bool {
    dir.join(name).join(CONFIG_FILE).symlink_metadata().is_ok()
}

/// Writes a node's configuration to its directory in `dir`.
pub(super) fn write_config(
    addresses: &NodeAddresses,
    peers: Peers<'_>,
    dir: &Path,
    location: &NodeLocation,
) -> Result<(), Failure> {
    let quoted = |text: &str| toml::Value::from(text).to_string();
    let path = |path: PathBuf| match path.to_str() {
        Some(text) => Ok(quoted(text)),
        None => Err(Failure::Usage(format!(
            "{} is not UTF-8: choose another directory",
            path.display()
        ))),
    };
    let NodeAddresses { name, http, peer } = addresses;
    let (host, port) = http.rsplit_once(':').unwrap_or((http, ""));
    let port =
        port.parse::<u16>().map_or(ETCD_PORT, |port| port.wrapping_sub(HTTP_PORT - ETCD_PORT));
    let etcd = format!("{host}:{port}");
    let peers = match peers {
        Peers::Initial(nodes) => {
            let all: Vec<String> = nodes
                .iter()
                .map(|NodeAddresses { name, peer, .. }| format!("{name}={peer}"))
                .collect();
            ("initial_cluster", quoted(&all.join(",")))
        }
        Peers::Existing(nodes) => {
            let all: Vec<String> = nodes.iter().map(|addresses| quoted(&addresses.peer)).collect();
            ("join", format!("[{}]", all.join(", ")))
        }
    };
    let mut text = String::from("# The server's --print-config shows all settings.\n\n");
    for (key, value) in [
        ("name", quoted(name)),
        peers,
        ("bootstrap", quoted("manual")),
        ("data_dir", path(location.data_dir())?),
        ("http_listen", quoted(&listen_address(http))),
        ("http_advertise", quoted(http)),
        ("peer_listen", quoted(&listen_address(peer))),
        ("peer_advertise", quoted(peer)),
        ("etcd_listen", quoted(&listen_address(&etcd))),
        ("etcd_advertise", quoted(&etcd)),
    ] {
        text.push_str(&format!("{key} = {value}\n"));
    }
    text.push_str("\n[security]\n");
    for (key, file) in SECURITY_FILES {
        text.push_str(&format!("{key} = {}\n", path(location.dir.join(file))?));
    }
    text.push_str(PEER_TLS_COMMENT);
    for (key, file) in PEER_TLS_FILES {
        text.push_str(&format!("# {key} = {}\n", path(location.dir.join(file))?));
    }
    private_files::write(&dir.join(name).join(CONFIG_FILE), &text)
}

/// Returns the listen address for an advertised `address`: the wildcard address, or loopback if
/// `address` is loopback.
fn listen_address(address: &str) -> String {
    let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
    let bare = host.trim_start_matches('[').trim_end_matches(']');
    match (is_loopback(bare), bare.contains(':')) {
        (true, _) if bare.parse::<IpAddr>().is_ok() => address.to_owned(),
        (true, _) => format!("127.0.0.1:{port}"),
        (false, true) => format!("[::]:{port}"),
        (false, false) => format!("0.0.0.0:{port}"),
    }
}
