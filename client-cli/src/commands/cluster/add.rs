//! `hearth cluster add`

use serde::Serialize;

use super::change::{Consent, make};
use super::start::{NewNode, certificates, command, is_out_of_reach};
use crate::client::Client;
use crate::cluster::Role;
use crate::commands::failure::Failure;
use crate::commands::output::{Format, Output};
use crate::endpoint::Endpoint;
use crate::membership::{Change, Changed, NewMember};

/// Makes a place for a new member, and prints the command that starts it.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
The new member gets the data from the others first. Then it gets its vote by itself, if the voters are odd in number with \
it; else it is a spare, and votes together with the next one that comes.
With -o json: the answer of POST /v1/cluster/members, and in \"start\" the command for the new machine, \
if a node says whom to join.")]
pub struct Add {
    /// A name that no member has
    pub name: String,
    /// Where the other nodes will reach it
    #[arg(long, value_name = "HOST:PORT")]
    pub peer: Endpoint,
    /// Where it will answer clients [default: the same host, at port 8080 or the next that no member has there]
    #[arg(long, value_name = "HOST:PORT")]
    pub http: Option<Endpoint>,
    /// It never gets a vote: it answers reads and computes, and writes do not wait for it
    #[arg(long)]
    pub learner: bool,
    /// How it is agreed to.
    #[command(flatten)]
    pub consent: Consent,
}

/// The change, and what to do next.
#[derive(Serialize)]
struct Shown<'a> {
    #[serde(flatten)]
    changed: &'a Changed,
    /// Absent when no node said whom to join.
    #[serde(skip_serializing_if = "Option::is_none")]
    start: Option<&'a str>,
}

impl Add {
    /// Makes the place.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let node = NewNode {
            name: &self.name,
            peer: &self.peer,
            http: self.http.as_ref(),
            is_learner: self.learner,
            replaces: None,
            is_secured: client.endpoints().any(Endpoint::is_tls),
        };
        add(&node, &self.consent, client, output).await
    }
}

/// Makes a place for `node`, and says how to start it.
pub(super) async fn add(
    node: &NewNode<'_>,
    consent: &Consent,
    client: &Client,
    output: &mut Output<'_>,
) -> Result<(), Failure> {
    let change = Change::Add(NewMember {
        name: node.name.to_owned(),
        peer: node.peer.authority(),
        http: node.http.map(Endpoint::authority),
        role: if node.is_learner { Role::Learner } else { Role::Voter },
        replaces: node.replaces.map(str::to_owned),
    });
    let Some(changed) = make(&change, consent, client, output).await? else { return Ok(()) };
    if output.format == Format::Table {
        let pending = match node.replaces {
            Some(old) => format!("{old} remains a member until {} has started and caught up", node.name),
            None => format!("{} becomes a member when it starts", node.name),
        };
        output.line(&format!("\nreserved a member ID for {}; {pending}", node.name))?;
        output.finish()?;
    }
    // The place is made, whatever comes of this question: a failure here must not pass for one of the change.
    let cluster = client.cluster().await;
    match &cluster {
        Err(error) => {
            output.note(&format!("the place is made; nobody said whom the new node is to join: {error}"));
        }
        Ok(cluster) if is_out_of_reach(node, cluster) => output.note(&format!(
            "{} cannot reach the members, which have only loopback addresses: start them with --peer-advertise",
            node.peer.host()
        )),
        Ok(_) => {}
    }
    let start = cluster.map(|cluster| command(node, &cluster));
    match (output.format, start) {
        (Format::Json, start) => output.json(&Shown { changed: &changed, start: start.ok().as_deref() }),
        (Format::Table, Ok(start)) if node.is_secured => output.line(&format!(
            "if it has no credentials yet, issue them where the CAs are:\n\n  {}\n\ncopy its folder to its machine, and start it beside \
             that:\n\n  {start}",
            certificates(node)
        )),
        (Format::Table, Ok(start)) => output.line(&format!("start it on its machine:\n\n  {start}")),
        (Format::Table, Err(_)) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use crate::commands::tests::noted;
    use crate::responder::{Responder, json, problem};

    const CHANGED: &str = r#"{"change":"add n4","dry_run":false,"revision":7,
        "before":{"leader":"n1","quorum":1,"failures_left":0,"members":[]},
        "after":{"leader":"n1","quorum":1,"failures_left":0,"members":[]}}"#;

    #[tokio::test]
    async fn a_place_that_was_made_is_no_failure_when_nobody_says_whom_to_join() {
        for (format, told) in
            [("table", "\nreserved a member ID for n4; n4 becomes"), ("json", "\"revision\":7")]
        {
            let refused = problem("500 Internal Server Error", "internal", false, "not_applied");
            let server = Responder::start(vec![json(CHANGED), refused]).await;
            let args = ["cluster", "add", "n4", "--peer", "host4:7080", "--yes", "-o", format];
            let (text, notes, result) = noted(&server.endpoint.to_string(), &args).await;
            result.unwrap();
            assert!(text.contains(told) && !text.contains("hearthd"), "{text}");
            assert!(notes.contains("the place is made"), "{notes}");
            assert_eq!(server.lines(), ["POST /v1/cluster/members", "GET /v1/cluster"]);
        }
    }
}
