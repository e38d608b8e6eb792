//! Helpers for commands that write temporary data: finding reachable endpoints, choosing a unique
//! key prefix, and cleaning up.

use std::time::Duration;

use hearth_client::client::{Call, Client};
use hearth_client::endpoint::Endpoint;
use hearth_client::error::{Code, EndpointFailure, Error};
use hearth_client::idempotency::IdempotencyKey;
use hearth_client::unstable::RequestKind;
use tokio::time::timeout;

use super::failure::Failure;
use super::output::Output;

/// Timeout of a liveness probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// The characters that can follow the prefix in a temporary key.
const KEY_ALPHABET: &str = "0123456789/abcdefghijklmnopqrstuvwxyz";

/// Returns the reachable endpoints, and prints a note for each unreachable one. Also returns
/// whether any of them is an unoptimised build.
pub(crate) async fn reachable_endpoints(
    client: &Client,
    output: &mut Output<'_>,
) -> Result<(Vec<Endpoint>, bool), Failure> {
    let (mut endpoints, mut last_error, mut is_unoptimised) = (Vec::new(), None, false);
    for endpoint in client.endpoints() {
        let call = Call::get(RequestKind::Read, "/livez");
        let result =
            timeout(PROBE_TIMEOUT, client.send_to(endpoint, &call)).await.unwrap_or_else(|_| {
                let reason = "the liveness probe timed out".to_owned();
                Err(Error::Unreachable {
                    tried: vec![EndpointFailure { endpoint: endpoint.clone(), reason }],
                })
            });
        match result {
            Ok(response) => {
                is_unoptimised |= response.headers.contains_key("hearth-build");
                endpoints.push(endpoint.clone());
            }
            Err(error) => {
                output.note(&format!("skipping {endpoint}: {error}"));
                last_error = Some(error);
            }
        }
    }
    match last_error {
        Some(error) if endpoints.is_empty() => Err(error.into()),
        _ => Ok((endpoints, is_unoptimised)),
    }
}

/// Returns a key prefix that is unique to this run.
pub(crate) fn unique_prefix(prefix: &str) -> String {
    format!("{prefix}{:08x}/", rand::random::<u32>())
}

/// Deletes all keys with `prefix`, however many there are.
pub(crate) async fn delete_prefix(client: &Client, prefix: &str) -> Result<(), Failure> {
    let mut pending = vec![prefix.to_owned()];
    while let Some(subprefix) = pending.pop() {
        match client.kv_delete_prefix(&subprefix, Some(&IdempotencyKey::random())).await {
            Ok(_) => {}
            // A node limits the number of keys deleted at once, so split the prefix.
            Err(error) if error.has_code(Code::PrefixTooLarge) => {
                pending.extend(KEY_ALPHABET.chars().map(|next| format!("{subprefix}{next}")));
            }
            Err(error) => {
                return Err(Failure::Failed(format!(
                    "cannot delete the temporary keys under {prefix}: {error}"
                )));
            }
        }
    }
    Ok(())
}
