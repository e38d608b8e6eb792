//! Builds the command line that starts a new member.

use hearth_client::client::{Call, Client};
use hearth_client::cluster::{ClusterStatus, Member};
use hearth_client::endpoint::{Endpoint, is_loopback};
use hearth_client::unstable::RequestKind;
use hearthdb_api::headers::HEARTH_TOKEN_FILE;
use hearthdb_model::terminal::{shell_command, shell_flag, shell_quote};

use crate::support::program::DEFAULT_PROGRAM;

/// The first client port tried for a new node when none is specified.
const DEFAULT_HTTP_PORT: u16 = 8080;

/// A node that is being added to the cluster.
pub(super) struct NewNode<'a> {
    pub(super) name: &'a str,
    pub(super) peer: &'a Endpoint,
    /// Client address. Defaults to [`free_http_port`] on the peer host.
    pub(super) http: Option<&'a Endpoint>,
    pub(super) is_learner: bool,
    pub(super) replaces: Option<&'a str>,
    /// Whether the cluster uses TLS, in which case the node also needs certificates and the cluster
    /// secret.
    pub(super) is_secured: bool,
    pub(super) tokens: Tokens,
}

/// The way in which the members require a token. A node that requires none would open their cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Tokens {
    None,
    /// They have `security.tokens`.
    File,
    /// They have no such file, and each has generated its admin token.
    Generated,
}

impl Tokens {
    /// Asks the first endpoint that responds, if `client` sends a token.
    pub(super) async fn of_members(client: &Client) -> Self {
        if client.options().token.is_none() {
            return Self::None;
        }
        let probe = Call::get(RequestKind::Read, "/livez");
        for endpoint in client.endpoints() {
            if let Ok(response) = client.send_to(endpoint, &probe).await {
                let is_generated = response.headers.contains_key(HEARTH_TOKEN_FILE);
                return if is_generated { Self::Generated } else { Self::File };
            }
        }
        // The change itself reports that no node responds.
        Self::File
    }
}

/// Returns the command that issues the node's TLS credentials. It must be run on the machine that
/// holds the CAs.
pub(super) fn issue_credentials_command(node: &NewNode<'_>) -> String {
    shell_command("hearth security issue", &[&format!("{}={}", node.name, node.peer.host())], "")
}

/// Returns the command to run on the new machine. It lists every joinable member of `cluster` in
/// `--join`.
pub(super) fn start_command(node: &NewNode<'_>, cluster: &ClusterStatus) -> String {
    let join: Vec<&str> = joinable_members(cluster).map(|member| member.peer.as_str()).collect();
    let mut args = vec![shell_quote(program(cluster))];
    if node.tokens == Tokens::Generated && !node.is_secured {
        // Only an application does this unasked.
        args.extend(
            (program(cluster) == DEFAULT_PROGRAM).then(|| "--security-generate-token".into()),
        );
    }
    let mut flag = |name: &str, value: &str| args.push(shell_flag(&format!("--{name}"), value));
    if node.is_secured {
        // The flags that follow override this file.
        flag("config", &format!("{}/hearthd.toml", node.name));
    } else if node.tokens == Tokens::File {
        flag("security-tokens", "tokens.toml");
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
    let host = peer.trim_suffix(&format!(":{port}"));
    let http_port =
        node.http.map_or_else(|| free_http_port(node.peer.host(), cluster), Endpoint::port);
    let http = node.http.map_or_else(|| format!("{host}:{http_port}"), Endpoint::authority);
    let etcd_port = etcd_port(http_port, cluster);
    if is_loopback(node.peer.host()) {
        // The node shares the machine with other members, so it needs its own data directory
        // outside theirs.
        flag("data-dir", &format!("hearth-data-{}", node.name));
        flag("peer-listen", &peer);
        flag("http-listen", &http);
        if let Some(port) = etcd_port {
            flag("etcd-listen", &format!("{host}:{port}"));
        }
        // An application would otherwise require credentials, also of the members.
        if node.tokens == Tokens::None && !node.is_secured && program(cluster) != DEFAULT_PROGRAM {
            args.push("--no-auth".to_owned());
        }
        return args.join(" ");
    }
    flag("peer-listen", &format!("0.0.0.0:{port}"));
    flag("peer-advertise", &peer);
    flag("http-listen", &format!("0.0.0.0:{http_port}"));
    flag("http-advertise", &http);
    if let Some(port) = etcd_port {
        flag("etcd-listen", &format!("0.0.0.0:{port}"));
        flag(
            "etcd-advertise",
            &format!("{}:{port}", http.rsplit_once(':').map_or(host, |it| it.0)),
        );
    }
    if !node.is_secured {
        args.push("--insecure".to_owned());
        args.push(match node.tokens {
            Tokens::None => "--no-auth".to_owned(),
            Tokens::File | Tokens::Generated => "--security-peer-secret peer.secret".to_owned(),
        });
    }
    args.join(" ")
}

/// Returns the name of the cluster's application. Until it is recorded, the members report it.
fn program(cluster: &ClusterStatus) -> &str {
    let running = || cluster.members.iter().find_map(|member| member.application.as_deref());
    cluster.application.as_deref().or_else(running).unwrap_or(DEFAULT_PROGRAM)
}

/// Returns a port for the etcd API if the responding node serves it. It is as far from `http_port`
/// as on that node, which keeps the nodes of one machine apart.
fn etcd_port(http_port: u16, cluster: &ClusterStatus) -> Option<u16> {
    let port = |address: &Option<String>| Some(address.as_ref()?.parse::<Endpoint>().ok()?.port());
    let responder = cluster.members.iter().find(|member| member.name == cluster.node);
    let shift = responder.and_then(|it| port(&it.http)).map_or(0, |it| http_port.wrapping_sub(it));
    Some(port(&cluster.etcd_url)?.wrapping_add(shift))
}

/// Returns the members that a new node can join through.
fn joinable_members(cluster: &ClusterStatus) -> impl Iterator<Item = &Member> {
    cluster.members.iter().filter(|member| !member.awaited && !member.peer.is_empty())
}

/// Returns whether the new node is remote while all members have only loopback addresses.
pub(super) fn cannot_reach_members(node: &NewNode<'_>, cluster: &ClusterStatus) -> bool {
    let is_local = |member: &Member| {
        member.peer.parse::<Endpoint>().is_ok_and(|peer| is_loopback(peer.host()))
    };
    !is_loopback(node.peer.host()) && joinable_members(cluster).all(is_local)
}

/// Returns the first port, starting at [`DEFAULT_HTTP_PORT`], that no member on `host` uses for
/// clients.
fn free_http_port(host: &str, cluster: &ClusterStatus) -> u16 {
    let http =
        cluster.members.iter().filter_map(|member| member.http.as_ref()?.parse::<Endpoint>().ok());
    let same_host =
        http.filter(|http| http.host() == host || is_loopback(http.host()) && is_loopback(host));
    let taken: Vec<u16> = same_host.map(|http| http.port()).collect();
    (DEFAULT_HTTP_PORT..=u16::MAX).find(|port| !taken.contains(port)).unwrap_or(DEFAULT_HTTP_PORT)
}

#[cfg(test)]
mod tests {
    use hearth_client::mock_server::{cluster_reply, cluster_status, json, response};

    use super::{NewNode, Tokens, issue_credentials_command, start_command};
    use crate::commands::tests::run;

    #[test]
    fn start_command_names_the_program_and_the_configuration() {
        let cluster = cluster_status(serde_json::json!({"members": [{}]}));
        let cluster = serde_json::from_value(cluster).unwrap();
        let node = NewNode {
            name: "n4",
            peer: &"host4:7080".parse().unwrap(),
            http: None,
            is_learner: false,
            replaces: None,
            is_secured: true,
            tokens: Tokens::File,
        };
        assert_eq!(
            start_command(&node, &cluster),
            "hearthd --config n4/hearthd.toml --name n4 --join host1:7080 --peer-listen \
             0.0.0.0:7080 --peer-advertise host4:7080 --http-listen 0.0.0.0:8080 \
             --http-advertise host4:8080"
        );
        assert_eq!(issue_credentials_command(&node), "hearth security issue n4=host4");
        let plain = start_command(&NewNode { is_secured: false, ..node }, &cluster);
        assert!(plain.contains("--security-tokens") && !plain.contains("--no-auth"), "{plain}");
        for fields in [
            serde_json::json!({"application": "notes", "members": [{"application": "other"}]}),
            serde_json::json!({"members": [{}, {"application": "notes"}]}),
        ] {
            let cluster = serde_json::from_value(cluster_status(fields)).unwrap();
            assert!(start_command(&node, &cluster).starts_with("notes --config "));
        }
    }

    #[tokio::test]
    async fn only_members_with_a_token_file_are_asked_for_a_copy() {
        let dir = tempfile::tempdir().unwrap();
        let token = dir.path().join("admin.token");
        std::fs::write(&token, "s3cret").unwrap();
        let members = r#"{"leader":"n1","quorum":1,"failures_left":0,"members":[]}"#;
        let change = format!(
            r#"{{"change":"add","dry_run":false,"log_index":7,"before":{members},"after":{members}}}"#
        );
        for (header, is_generated) in [("Hearth-Token-File: /admin.token", true), ("A: b", false)] {
            let status = cluster_reply(serde_json::json!({"members": [{}]}));
            let replies = vec![response(200, "ok").with_header(header), json(&change), status];
            let line =
                format!("--token-file {} cluster add n2 --peer h:7080 --yes", token.display());
            let run = run(&line, replies).await;
            run.result.unwrap();
            let text = run.stdout;
            assert_eq!(text.contains(" tokens.toml"), !is_generated, "{text}");
            assert_eq!(text.contains("hearthd --security-generate-token"), is_generated, "{text}");
            assert!(text.contains("--security-peer-secret peer.secret"), "{text}");
            assert!(!text.contains("--no-auth"), "{text}");
        }
    }
}
