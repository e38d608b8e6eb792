//! The compute endpoints. `/cpu` has no side effects, so it is retried on another node if a
//! response is lost. The local program may have side effects, so one call never runs it twice.

use bytes::Bytes;
use hearthdb_api::headers::HEARTH_EXIT_STATUS;
use hyper::Method;
use hyper::header::HeaderName;

use crate::client::{Call, Client};
use crate::error::Error;
use crate::path::Query;
use crate::retry::RequestKind;

const HEARTH_REQUEST_ID: HeaderName = HeaderName::from_static("hearth-request-id");

/// The result of [`Client::local_program_with_input`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ProgramOutput {
    /// The program's exit status. Any status is a result, not an [`Error`].
    pub exit_status: u8,
    /// The program's standard output.
    pub stdout: Bytes,
    /// The ID under which the node has logged the program's standard error.
    pub request_id: String,
}

impl Client {
    /// Returns the sum of 100,000 random samples from 0..=100.
    pub async fn cpu(&self) -> Result<u32, Error> {
        self.call(Call::get(RequestKind::Compute, "/cpu")).await?.json()
    }

    /// Returns `count` independent sums. `count` must be in 1..=1000.
    pub async fn cpu_sums(&self, count: u16) -> Result<Vec<u32>, Error> {
        let path = Query::new("/cpu").with("count", count).finish();
        self.call(Call::get(RequestKind::Compute, path)).await?.json()
    }

    /// Runs a node's local program and returns its exit code. Prefers a node with a free run, and
    /// fails over to another only if the program definitely did not run. The
    /// [timeout](crate::Options::request_timeout) must cover up to 10 s in a queue, and the run.
    ///
    /// [`Error::outcome`] is [`Unknown`](crate::error::Outcome::Unknown) if the program may have
    /// run.
    pub async fn local_program(&self) -> Result<u8, Error> {
        self.call(Call::get(RequestKind::Program, "/local_program")).await?.json()
    }

    /// Like [`Client::local_program`], but passes `input` to the program's standard input, and returns
    /// its standard output too. The nodes need `compute.local_program_post`.
    pub async fn local_program_with_input(
        &self,
        input: impl Into<Bytes>,
    ) -> Result<ProgramOutput, Error> {
        let call = Call::get(RequestKind::Program, "/local_program");
        let response = self.call(Call { method: Method::POST, body: input.into(), ..call }).await?;
        let exit_status = response.header(&HEARTH_EXIT_STATUS).parse().map_err(|error| {
            response.protocol_error(format!("invalid {HEARTH_EXIT_STATUS}: {error}"))
        })?;
        let request_id = response.header(&HEARTH_REQUEST_ID).to_owned();
        Ok(ProgramOutput { exit_status, stdout: response.body, request_id })
    }
}
