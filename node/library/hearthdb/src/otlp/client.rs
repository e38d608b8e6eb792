//! Sends the exporter's requests, and keeps what the exporter does not report about their results.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use opentelemetry_http::hyper::HyperClient;
use opentelemetry_http::{Bytes, HttpClient, HttpError, Request, Response};
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceResponse;
use parking_lot::Mutex;
use prost::Message;
use tokio::runtime::Handle;

/// Timeout for one request to the collector.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The spans of a request that the collector did not accept.
#[derive(Debug)]
pub(super) struct Loss {
    /// The number of spans, or `u64::MAX` for all.
    pub(super) spans: u64,
    pub(super) reason: String,
}

/// An HTTP client that runs its requests on the Tokio runtime, because the batch export thread has
/// none. That thread sends one request at a time.
#[derive(Debug, Clone)]
pub(super) struct CollectorClient {
    client: HyperClient,
    runtime: Handle,
    last_loss: Arc<Mutex<Option<Loss>>>,
}

impl CollectorClient {
    /// Creates a client that uses the current Tokio runtime.
    pub(super) fn new() -> Self {
        Self {
            client: HyperClient::with_default_connector(REQUEST_TIMEOUT, None),
            runtime: Handle::current(),
            last_loss: Arc::default(),
        }
    }

    /// Returns the loss of the last request, if it got no response or a partial success. The exporter
    /// calls the former a "network error", and the latter a success.
    pub(super) fn take_loss(&self) -> Option<Loss> {
        self.last_loss.lock().take()
    }
}

#[async_trait]
impl HttpClient for CollectorClient {
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let client = self.client.clone();
        let result = self.runtime.spawn(async move { client.send_bytes(request).await }).await?;
        *self.last_loss.lock() = match &result {
            Ok(response) => rejection(response),
            Err(error) => {
                let causes = anyhow::Chain::new(&**error).map(ToString::to_string);
                Some(Loss { spans: u64::MAX, reason: causes.collect::<Vec<_>>().join(": ") })
            }
        };
        result
    }
}

/// Returns the spans that a successful response rejects:
/// <https://opentelemetry.io/docs/specs/otlp/#partial-success-1>.
fn rejection(response: &Response<Bytes>) -> Option<Loss> {
    // The body of a failure is another message. A success whose body is unreadable rejects nothing.
    let body = response.status().is_success().then(|| response.body().clone())?;
    let partial = ExportTraceServiceResponse::decode(body).ok()?.partial_success?;
    let spans = u64::try_from(partial.rejected_spans).ok().filter(|&spans| spans > 0)?;
    let reason = format!("the collector rejected {spans} spans: {:?}", partial.error_message);
    Some(Loss { spans, reason })
}
