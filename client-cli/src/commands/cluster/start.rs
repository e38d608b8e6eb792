//! The command that starts a new member on its machine.

use crate::cluster::{ClusterStatus, Member};
use crate::endpoint::{Endpoint, is_loopback};

/// The first port that a new node answers clients at, unless told otherwise.
const HTTP_PORT: u16 = 8080;

/// Who is to be started, and where.
pub(super) struct NewNode<'a> {
    pub(super) name: &'a str,
    pub(super) peer: &'a Endpoint,
    /// Absent: [`free_http_port`] of the same host.
    pub(super) http: Option<&'a Endpoint>,
    pub(super) is_learner: bool,
    pub(super) replaces: Option<&'a str>,
    /// Whether the cluster has TLS: then the node needs certificates and the secret as well.
    pub(super) is_secured: bool,
}

/// The line that makes what a node needs in a cluster with TLS, to be typed where the CAs are.
pub(super) fn certificates(node: &NewNode<'_>) -> String {
    format!("hearth security issue {}={}", node.name, node.peer.host())
}

/// The line to be typed on the new machine: it joins by any member that `cluster` knows.
pub(super) fn command(node: &NewNode<'_>, cluster: &ClusterStatus) -> String {
    let join: Vec<&str> = present(cluster).map(|member| member.peer.as_str()).collect();
    let mut words = vec!["hearthd".to_owned()];
    let mut flag = |name: &str, value: &str| words.extend([format!("--{name}"), value.to_owned()]);
    if node.is_secured {
        // What follows goes over what stands there.
        flag("config", &format!("{}/hearthd.toml", node.name));
    }
    flag("name", node.name);
    flag("join", &join.join(","));
    if let Some(old) = node.replaces {
        flag("replace", old);
    }
    if node.is_learner {
        flag("cluster-role", "learner");
    }
    let port = node.peer.port();
    let peer = node.peer.authority();
    let host = peer.strip_suffix(&format!(":{port}")).unwrap_or(&peer);
    let http_port = node.http.map_or_else(|| free_http_port(node.peer.host(), cluster), Endpoint::port);
    let http = node.http.map_or_else(|| format!("{host}:{http_port}"), Endpoint::authority);
    if is_loopback(node.peer.host()) {
        // Beside others on one machine, and not inside the directory of one of them.
        flag("data-dir", &format!("hearth-data-{}", node.name));
        flag("peer-listen", &peer);
        flag("http-listen", &http);
        return words.join(" ");
    }
    flag("peer-listen", &format!("0.0.0.0:{port}"));
    flag("peer-advertise", &peer);
    flag("http-listen", &format!("0.0.0.0:{http_port}"));
    flag("http-advertise", &http);
    if !node.is_secured {
        words.extend(["--insecure", "--no-auth"].map(str::to_owned));
    }
    words.join(" ")
}

/// Those that can be joined.
fn present(cluster: &ClusterStatus) -> impl Iterator<Item = &Member> {
    cluster.members.iter().filter(|member| !member.awaited && !member.peer.is_empty())
}

/// Whether the node is to be on another machine, and no member has an address that leads there.
pub(super) fn is_out_of_reach(node: &NewNode<'_>, cluster: &ClusterStatus) -> bool {
    let is_local =
        |member: &Member| member.peer.parse::<Endpoint>().is_ok_and(|peer| is_loopback(peer.host()));
    !is_loopback(node.peer.host()) && present(cluster).all(is_local)
}

/// The first port from [`HTTP_PORT`] on at which no member on `host` answers clients.
fn free_http_port(host: &str, cluster: &ClusterStatus) -> u16 {
    let http = cluster.members.iter().filter_map(|member| member.http.as_ref()?.parse::<Endpoint>().ok());
    let here = http.filter(|http| http.host() == host || is_loopback(http.host()) && is_loopback(host));
    let taken: Vec<u16> = here.map(|http| http.port()).collect();
    (HTTP_PORT..=u16::MAX).find(|port| !taken.contains(port)).unwrap_or(HTTP_PORT)
}

#[cfg(test)]
mod tests {
    use super::{NewNode, certificates, command};

    #[test]
    fn a_cluster_with_tls_gets_no_member_without() {
        let cluster = r#"{"cluster_id":"ab","node":"n1","leader":"n1","term":1,"revision":9,"level":4,"changing":false,"members":[
            {"id":1,"name":"n1","role":"voter","awaited":false,"state":"leader","peer":"host1:7080"}]}"#;
        let (cluster, peer) = (serde_json::from_str(cluster).unwrap(), "host4:7080".parse().unwrap());
        let node = |is_secured| NewNode {
            name: "n4",
            peer: &peer,
            http: None,
            is_learner: false,
            replaces: None,
            is_secured,
        };
        let addresses = "--peer-listen 0.0.0.0:7080 --peer-advertise host4:7080 --http-listen 0.0.0.0:8080 \
                         --http-advertise host4:8080";
        let expected = format!("hearthd --config n4/hearthd.toml --name n4 --join host1:7080 {addresses}");
        assert_eq!(command(&node(true), &cluster), expected);
        assert_eq!(certificates(&node(true)), "hearth security issue n4=host4");
        let expected = format!("hearthd --name n4 --join host1:7080 {addresses} --insecure --no-auth");
        assert_eq!(command(&node(false), &cluster), expected);
    }
}
