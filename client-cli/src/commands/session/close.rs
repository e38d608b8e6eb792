//! `hearth session close`

use hearth_client::client::Client;

use crate::support::failure::Failure;
use crate::support::output::Output;

/// Closes a session, deleting its keys and releasing its locks. Its client detects this at the
/// next renewal.
#[derive(Debug, clap::Args)]
pub struct Close {
    /// Session ID, as shown by `hearth session list`, or a hexadecimal lease ID: 16 digits as shown
    /// by etcdctl, or prefixed with 0x
    #[arg(value_parser = parse_id)]
    pub session: u64,
}

impl Close {
    /// Closes the session.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        if client.close_session(self.session).await? {
            output.note(&format!("session {} closed", self.session));
            Ok(())
        } else {
            Err(Failure::Failed(format!("session {} not found", self.session)))
        }
    }
}

/// Parses a decimal or hexadecimal ID, and rejects text that could be either.
fn parse_id(text: &str) -> Result<u64, String> {
    const ETCDCTL_DIGITS: usize = 16;
    let decimal = text.parse::<u64>().ok().filter(|id| id.to_string() == text);
    let digits = text.strip_prefix("0x").or((text.len() == ETCDCTL_DIGITS).then_some(text));
    let hexadecimal = digits
        .filter(|digits| !digits.starts_with('+'))
        .and_then(|digits| u64::from_str_radix(digits, 16).ok());
    match (decimal, hexadecimal) {
        (Some(id), Some(_)) => Err(format!(
            "the ID is ambiguous: use 0x{text} if it is from etcdctl, or {id:#x} if it is decimal"
        )),
        (Some(id), None) | (None, Some(id)) if id > 0 => Ok(id),
        _ => Err("expected a positive ID such as 24, 0x18 or 0000000000000018".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::parse_id;

    #[test]
    fn never_reads_a_lease_id_as_decimal() {
        for (text, expected) in [
            ("18", Some(18)),
            ("0x18", Some(24)),
            ("0000000000000018", Some(24)),
            ("694d77aa9e38260f", Some(0x694d_77aa_9e38_260f)),
            ("18446744073709551615", Some(u64::MAX)),
            ("1000000000000018", None),
            ("018", None),
            ("+18", None),
            ("0x+18", None),
            ("1a", None),
            ("0", None),
            ("", None),
        ] {
            assert_eq!(parse_id(text).ok(), expected, "{text}");
        }
    }
}
