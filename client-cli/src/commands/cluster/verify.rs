//! `hearth cluster verify`: checks that all members hold the same data.

use hearth_client::client::Client;
use hearth_client::verification::{FindingKind, MemberVerification};

use crate::support::failure::Failure;
use crate::support::output::{Format, GREEN, Output, PLAIN, RED};
use crate::support::progress::with_spinner;

/// Makes every member hash its data at the same log index, and compares the hashes.
///
/// Prints the result for each member. A member that differs from the majority takes itself out of
/// service.
#[derive(Debug, clap::Args)]
#[command(after_help = "Exits with code 1 if a member holds, or may hold, incorrect data. An \
        unreachable member is reported but does not count as a mismatch.\n\
        Hashing takes about one second per GiB of data. Increase --timeout for more than a few \
        GiB.\n\
        With -o json: the response of POST /v1/cluster/verify.")]
pub struct Verify {}

impl Verify {
    /// Runs the verification and prints the result. Returns [`Failure::Reported`] if a member
    /// differs.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let verification = with_spinner("comparing the members", client.verify()).await?;
        if output.format == Format::Json {
            output.json(&verification)?;
        } else {
            output.table(
                ["NODE", "ID", "DATA", "HASH", "DETAIL"],
                verification.members.iter().map(row).collect(),
            )?;
            output.line("")?;
            let (colour, summary) = match (verification.has_mismatch(), verification.complete) {
                (true, _) => (RED, "NOT ALL MEMBERS HOLD THE SAME DATA"),
                (false, true) => (GREEN, "all members hold the same data"),
                (false, false) => (GREEN, "all members that could be compared hold the same data"),
            };
            let index = format!(" (at log index {})", verification.log_index);
            output.styled_line(&[(colour, summary), (PLAIN, &index)])?;
        }
        if verification.has_mismatch() { Err(Failure::Reported) } else { Ok(()) }
    }
}

fn row(member: &MemberVerification) -> [String; 5] {
    let or_dash = |text: &Option<String>| text.clone().unwrap_or_else(|| "-".to_owned());
    let finding = match member.finding {
        FindingKind::Equal => "equal",
        FindingKind::Differs => "differs",
        FindingKind::Disputed => "disputed",
        FindingKind::Quarantined => "quarantined",
        FindingKind::NotCompared => "not compared",
        FindingKind::Unknown => "unknown",
    };
    [
        member.name.clone(),
        member.id.to_string(),
        finding.to_owned(),
        or_dash(&member.hash),
        or_dash(&member.detail),
    ]
}

#[cfg(test)]
mod tests {
    use hearth_client::mock_server::json;

    use crate::commands::tests::{Transcript, assert_prints_response};

    const MISMATCH_RESPONSE: &str = r#"{"equal":false,"complete":true,"log_index":77,"members":[
{"id":1,"name":"n1","finding":"equal","hash":"00000000000000aa","detail":null},
{"id":2,"name":"n2","finding":"differs","hash":"00000000000000ab","detail":"out of service: replace this member"},
{"id":3,"name":"n3","finding":"equal","hash":"00000000000000aa","detail":null}]}"#;

    #[tokio::test]
    async fn output_matches_transcript() {
        let partial = r#"{"equal":true,"complete":false,"log_index":7,"members":[
{"id":1,"name":"n1","finding":"equal","hash":"00000000000000aa","detail":null},
{"id":2,"name":"n2","finding":"not_compared","hash":null,"detail":"h:1: connection refused"}]}"#;
        let cases = [MISMATCH_RESPONSE, partial].map(|body| ("cluster verify", vec![json(body)]));
        Transcript::check("transcripts/verify.txt", cases).await;
        assert_prints_response("cluster verify -o json", partial).await;
    }
}
