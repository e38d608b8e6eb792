//! Connection settings and error handling that the examples share.

use std::env;
use std::time::Duration;

use anyhow::{Context, Result};
use hearth_client::Client;
use hearth_client::error::{Code, Error};
use hearth_client::options::{Options, Token};
use hearth_client::tls::Tls;

/// The nodes of `hearthd dev`.
const DEFAULT_ENDPOINTS: &str = "127.0.0.1:8080,127.0.0.1:8081,127.0.0.1:8082";

/// Returns a client for `HEARTH_ENDPOINTS`, with `HEARTH_TOKEN` and `HEARTH_CA` if they are set.
pub fn client() -> Result<Client> {
    let endpoints = env::var("HEARTH_ENDPOINTS").unwrap_or_else(|_| DEFAULT_ENDPOINTS.to_owned());
    let endpoints: Result<_, _> = endpoints.split(',').map(str::parse).collect();
    let token = env::var("HEARTH_TOKEN").ok().map(|text| Token::new(&text));
    let ca = env::var_os("HEARTH_CA").filter(|path| !path.is_empty());
    let options = Options {
        // Each call fails over and retries for this long.
        request_timeout: Duration::from_secs(30),
        token: token.filter(|token| !token.is_empty()),
        tls: Tls { ca: ca.map(Into::into), identity: None },
        ..Options::default()
    };
    let endpoints = endpoints.context("invalid HEARTH_ENDPOINTS")?;
    Ok(Client::new(endpoints, options)?)
}

/// Waits a second if a long-running program can recover from `error` by starting over. Returns any
/// other error, such as an invalid token.
#[allow(dead_code, reason = "the examples that run to completion do not use it")]
pub async fn recover(error: anyhow::Error) -> Result<()> {
    let is_temporary = match error.downcast_ref() {
        Some(Error::Unreachable { .. } | Error::OutcomeUnknown { .. }) => true,
        Some(Error::Compacted { .. }) => true,
        Some(Error::Api(problem)) => {
            let codes = [Code::Compacted, Code::SessionNotFound, Code::LockLost];
            problem.retryable || codes.into_iter().any(|code| problem.has_code(code))
        }
        _ => false,
    };
    if !is_temporary {
        return Err(error);
    }
    eprintln!("starting over: {error}");
    tokio::time::sleep(Duration::from_secs(1)).await;
    Ok(())
}
