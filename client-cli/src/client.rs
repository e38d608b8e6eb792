//! The client: which endpoint is asked, for how long, and when the next one is.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{
    ACCEPT, AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE, HOST, HeaderName, HeaderValue, USER_AGENT,
};
use hyper::{HeaderMap, Method, Request};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_rustls::TlsConnector;

use crate::attempts::Attempts;
use crate::connection::{Answer, Connections, Failed, Opened, Streaming};
use crate::endpoint::Endpoint;
use crate::error::{Error, Outcome, Problem, Tried};
use crate::fence::Fence;
use crate::idempotency::IdempotencyKey;
use crate::options::{Options, Token};
use crate::retry::{Ended, Kind, Next, Turns};

/// RFC 8949: the same fields as in JSON, and bytes as they are.
const CBOR: &str = "application/cbor";
const IF_FENCE: HeaderName = HeaderName::from_static("if-fence");
const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");
/// Seconds since the write was sent with its key for the first time. A node that keeps answers for a shorter time does
/// not apply it then.
pub(crate) const IDEMPOTENCY_KEY_AGE: HeaderName = HeaderName::from_static("idempotency-key-age");
/// How long after an attempt whose outcome is unknown the write may still be sent again: half of the time
/// for which a cluster remembers idempotency keys, unless configured otherwise.
pub(crate) const REPEAT_MAX: Duration = Duration::from_secs(5 * 60);
/// How long a node that owes an answer may take to say that it is alive, and how long it is left alone before each time it is
/// asked that. Any node says so at once, whatever it waits for.
const LIFE_SIGN_MAX: Duration = Duration::from_secs(1);

/// Asks a cluster over HTTP. Cheap to clone; clones share their connections.
#[derive(Clone)]
pub struct Client {
    shared: Arc<Shared>,
    /// Sent with every write of keys or ages.
    fences: Vec<Fence>,
}

struct Shared {
    /// One per endpoint, in the order given; at least one.
    endpoints: Vec<Arc<Connections>>,
    /// The index of the endpoint that answered last: the next call starts there.
    preferred: AtomicUsize,
    /// The `Authorization` field, marked sensitive.
    authorization: Option<HeaderValue>,
    /// Made for the first `https://` endpoint; all others have the same.
    connector: OnceLock<TlsConnector>,
    options: Options,
}

/// One request, before it is known who gets it.
pub(crate) struct Call {
    pub(crate) kind: Kind,
    pub(crate) method: Method,
    /// Path and query, percent-encoded, passed on untouched.
    pub(crate) path: String,
    /// What is sent beside what every request has.
    pub(crate) headers: HeaderMap,
    /// Sent with it, and kept for the error.
    pub(crate) idempotency_key: Option<IdempotencyKey>,
    pub(crate) body: Bytes,
}

impl Client {
    /// A client for the cluster that answers at `endpoints`; connects when it is first used.
    ///
    /// [`Error::Usage`] when there is no endpoint, when the token cannot be sent in a header, and when an endpoint is
    /// `https://` and a file of [`Options::tls`] cannot be used.
    pub fn new(endpoints: Vec<Endpoint>, options: Options) -> Result<Self, Error> {
        if endpoints.is_empty() {
            return Err(Error::Usage("at least one endpoint is needed".to_owned()));
        }
        let mut shared = Shared {
            endpoints: Vec::new(),
            preferred: AtomicUsize::new(0),
            authorization: options.token.as_ref().map(Token::authorization).transpose()?,
            connector: OnceLock::new(),
            options,
        };
        let connections = endpoints.into_iter().map(|endpoint| shared.new_connections(endpoint));
        shared.endpoints = connections.collect::<Result<_, _>>()?;
        Ok(Self { shared: Arc::new(shared), fences: Vec::new() })
    }

    /// Returns a client whose writes of keys and ages, including transactions and batches, fail with `lock_lost` unless
    /// the lock in `fence` is still held. It shares this client's connections and keeps its fences.
    #[must_use]
    pub fn fenced(&self, fence: Fence) -> Self {
        let mut client = self.clone();
        client.fences.push(fence);
        client
    }

    /// Adds this client's fences to a write of keys or ages.
    pub(crate) fn with_fences(&self, call: Call) -> Result<Call, Error> {
        self.fences.iter().try_fold(call, |call, fence| call.header(IF_FENCE, fence.as_str()))
    }

    /// The endpoints, in the order given.
    pub fn endpoints(&self) -> impl ExactSizeIterator<Item = &Endpoint> + Clone {
        self.shared.endpoints.iter().map(|connections| &connections.endpoint)
    }

    pub(crate) fn options(&self) -> &Options {
        &self.shared.options
    }

    /// The index of the endpoint to begin with.
    pub(crate) fn preferred(&self) -> usize {
        self.shared.preferred.load(Ordering::Relaxed)
    }

    /// Remembers that this endpoint answers.
    pub(crate) fn prefer(&self, index: usize) {
        self.shared.preferred.store(index, Ordering::Relaxed);
    }

    /// Makes the call on one endpoint after the other, again and again if need be, until one answers with
    /// success, until going on would be wrong, or until the time is up.
    pub(crate) async fn call(&self, call: Call) -> Result<Answer, Error> {
        self.call_until(call, Instant::now() + self.options().request_timeout).await
    }

    /// The same, and the time is up at `deadline`.
    pub(crate) async fn call_until(&self, mut call: Call, deadline: Instant) -> Result<Answer, Error> {
        let (shared, key) = (&*self.shared, call.idempotency_key.clone());
        let key = key.as_ref();
        let began = Instant::now();
        let mut last = deadline;
        let mut turns = Turns::new(shared.endpoints.len(), self.preferred(), began);
        let mut attempts = Attempts::default();
        while let Some((index, at)) = turns.next() {
            let Some(connections) = shared.endpoints.get(index) else { break };
            let hopeless = turns.all_asked() && !attempts.worth_waiting();
            if at >= last || hopeless && at >= began + shared.options.unreachable_timeout {
                break;
            }
            sleep_until(at).await;
            if key.is_some() && attempts.is_unknown() {
                // Rounded up.
                call.headers.insert(IDEMPOTENCY_KEY_AGE, HeaderValue::from(began.elapsed().as_secs() + 1));
            }
            let sent = Instant::now();
            let until = call.kind.share(sent, deadline, shared.endpoints.len());
            let failed = match self.attempt(connections, &call, until).await {
                Ok(answer) => {
                    self.prefer(index);
                    return Ok(answer);
                }
                Err(failed) => failed,
            };
            let next = failed.next(call.kind);
            match failed {
                Unanswered::NotANode(error) => return Err(error),
                Unanswered::Refused(problem) if next == Next::Stop => {
                    return Err(attempts.ended_by(problem, key));
                }
                Unanswered::Refused(problem) => attempts.refused(&connections.endpoint, problem),
                Unanswered::NotSent(reason) => attempts.not_sent(&connections.endpoint, reason),
                Unanswered::Lost(reason) => {
                    attempts.lost(&connections.endpoint, reason, call.kind.is_write());
                }
            }
            let now = Instant::now();
            last = last.min(call.kind.last(deadline, now - sent));
            match next {
                Next::Stop => break,
                Next::Elsewhere => turns.never(index),
                Next::Again(after) => turns.again(index, now, after, rand::random()),
            }
            if attempts.is_unknown() {
                // Counted from the first: the cluster does not remember the key for ever.
                last = last.min(now + REPEAT_MAX);
            }
        }
        Err(attempts.given_up(key))
    }

    /// Makes a write without a body, with an idempotency key that nobody else gets to know: an error does not name it.
    pub(crate) async fn write_once(&self, method: Method, path: String) -> Result<Answer, Error> {
        let call = Call::write(method, path, Some(&IdempotencyKey::random()));
        self.call(call).await.map_err(|error| match error {
            Error::OutcomeUnknown { endpoint, reason, .. } => {
                Error::OutcomeUnknown { endpoint, reason, idempotency_key: None }
            }
            other => other,
        })
    }

    /// Asks exactly this endpoint, whether it is one of the client's or not. The answer may have any
    /// status.
    pub(crate) async fn ask(&self, endpoint: &Endpoint, call: &Call) -> Result<Answer, Error> {
        let shared = &*self.shared;
        let deadline = Instant::now() + shared.options.request_timeout;
        let connections = self.connections(endpoint)?;
        let request = self.request(endpoint, call)?;
        connections.exchange(request, deadline, &shared.options).await.map_err(|failed| {
            let (Failed::NotSent(reason) | Failed::Sent(reason) | Failed::TooLarge(_, reason)) = failed;
            Error::Unreachable { tried: vec![Tried { endpoint: endpoint.clone(), reason }] }
        })
    }

    /// Asks exactly this endpoint, once, for an answer whose body is read as it comes. `until` is for its
    /// head.
    pub(crate) async fn open(
        &self,
        endpoint: &Endpoint,
        call: &Call,
        until: Instant,
    ) -> Result<(HeaderMap, Streaming), Unanswered> {
        let connections = self.connections(endpoint).map_err(Unanswered::NotANode)?;
        let request = self.request(endpoint, call).map_err(Unanswered::NotANode)?;
        let opening = connections.open(request, until, &self.shared.options);
        match self.while_alive(&connections, call.kind, opening).await? {
            Opened::Stream(headers, body) => Ok((headers, body)),
            Opened::Answer(answer) => Err(Unanswered::by(answer, call.kind)),
        }
    }

    /// Those of one of the client's own endpoints, or new ones.
    fn connections(&self, endpoint: &Endpoint) -> Result<Arc<Connections>, Error> {
        let own = self.shared.endpoints.iter().find(|connections| connections.endpoint == *endpoint);
        own.map_or_else(|| self.shared.new_connections(endpoint.clone()), |own| Ok(Arc::clone(own)))
    }

    /// The bytes of a request as `endpoint` gets it, for who sends them by itself.
    pub(crate) fn laid_out(&self, endpoint: &Endpoint, call: &Call) -> Result<Vec<u8>, Error> {
        let request = self.request(endpoint, call)?;
        let mut bytes = format!("{} {} HTTP/1.1\r\n", request.method(), request.uri()).into_bytes();
        for (name, value) in request.headers() {
            bytes.extend([name.as_str().as_bytes(), b": ", value.as_bytes(), b"\r\n"].concat());
        }
        bytes.extend_from_slice(b"\r\n");
        bytes.extend_from_slice(&call.body);
        Ok(bytes)
    }

    /// What a connection to `endpoint` begins with, if it has TLS.
    pub(crate) fn connector(&self, endpoint: &Endpoint) -> Result<Option<TlsConnector>, Error> {
        endpoint.is_tls().then(|| self.shared.connector().cloned()).transpose()
    }

    /// Makes the call on one endpoint, once.
    async fn attempt(
        &self,
        connections: &Connections,
        call: &Call,
        until: Instant,
    ) -> Result<Answer, Unanswered> {
        let request = self.request(&connections.endpoint, call).map_err(Unanswered::NotANode)?;
        let exchange = connections.exchange(request, until, &self.shared.options);
        let answer = self.while_alive(connections, call.kind, exchange).await?;
        if answer.status.is_success() { Ok(answer) } else { Err(Unanswered::by(answer, call.kind)) }
    }

    /// What comes of a request, or that it was lost: when another endpoint may be asked instead, a node that hangs is not
    /// waited for as long as one that works.
    async fn while_alive<T>(
        &self,
        connections: &Connections,
        kind: Kind,
        asked: impl Future<Output = Result<T, Failed>>,
    ) -> Result<T, Failed> {
        // In boxes: what waits for them is itself a part of larger and larger futures.
        let asked = Box::pin(asked);
        if self.shared.endpoints.len() <= 1 || !kind.may_be_given_up() {
            return asked.await;
        }
        tokio::select! {
            biased;
            result = asked => result,
            () = Box::pin(self.hangs(connections)) => {
                Err(Failed::Sent("it hangs: it does not even say that it is alive".to_owned()))
            }
        }
    }

    /// Ends when a node does not say that it is alive.
    async fn hangs(&self, connections: &Connections) {
        let options = &self.shared.options;
        loop {
            // Without a connection by then, the request fails by itself, and was not sent.
            sleep(LIFE_SIGN_MAX.max(options.connect_timeout)).await;
            let Ok(request) = self.request(&connections.endpoint, &Call::get(Kind::Read, "/livez")) else {
                return std::future::pending().await;
            };
            if connections.exchange(request, Instant::now() + LIFE_SIGN_MAX, options).await.is_err() {
                return;
            }
        }
    }

    /// The request as `endpoint` gets it.
    fn request(&self, endpoint: &Endpoint, call: &Call) -> Result<Request<Full<Bytes>>, Error> {
        let mut builder = Request::builder()
            .method(call.method.clone())
            .uri(&call.path)
            .header(HOST, endpoint.authority())
            .header(USER_AGENT, concat!("hearth/", env!("CARGO_PKG_VERSION")));
        if let Some(authorization) = &self.shared.authorization {
            builder = builder.header(AUTHORIZATION, authorization);
        }
        if let Some(traceparent) = &self.shared.options.traceparent {
            builder = builder.header("traceparent", traceparent);
        }
        if let Some(key) = &call.idempotency_key {
            builder = builder.header(IDEMPOTENCY_KEY, key.as_str());
        }
        // hyper leaves the length of an empty body out, and some proxies then wait for a body.
        if call.method == Method::PUT || call.method == Method::POST {
            builder = builder.header(CONTENT_LENGTH, call.body.len());
        }
        for (name, value) in &call.headers {
            builder = builder.header(name, value);
        }
        builder
            .body(Full::new(call.body.clone()))
            .map_err(|error| Error::Usage(format!("this cannot be sent as a request: {error}")))
    }
}

impl Shared {
    /// What leads to `endpoint`; no connection is made yet. [`Error::Usage`] when a file for TLS cannot be used.
    fn new_connections(&self, endpoint: Endpoint) -> Result<Arc<Connections>, Error> {
        let connector = if endpoint.is_tls() { Some(self.connector()?.clone()) } else { None };
        Ok(Arc::new(Connections::new(endpoint, connector)))
    }

    fn connector(&self) -> Result<&TlsConnector, Error> {
        if let Some(connector) = self.connector.get() {
            return Ok(connector);
        }
        let made = self.options.tls.connector()?;
        Ok(self.connector.get_or_init(|| made))
    }
}

/// How an attempt on one endpoint ended without success.
pub(crate) enum Unanswered {
    /// Not a byte of the request left, for this reason.
    NotSent(String),
    /// The request left, and no answer tells what became of it.
    Lost(String),
    /// The node refused.
    Refused(Box<Problem>),
    /// What answered is no node, or there is no such request.
    NotANode(Error),
}

impl Unanswered {
    /// What an answer that is no success says.
    fn by(answer: Answer, kind: Kind) -> Self {
        let status = answer.status.as_u16();
        match Problem::parse(status, &answer.headers, &answer.body) {
            Some(mut problem) => {
                if !kind.is_write() {
                    // There was nothing to apply, whatever the server says.
                    problem.outcome = Outcome::NotApplied;
                }
                Self::Refused(Box::new(problem))
            }
            // Not from a node: a proxy in between, which may have passed the request on before it failed.
            None if status >= 500 => Self::Lost(format!("an answer with status {status} and no explanation")),
            None => {
                let says = answer.line().map(|line| format!(": {line}")).unwrap_or_default();
                Self::NotANode(answer.unexpected(format!("status {status}{says}")))
            }
        }
    }

    /// What to do after it.
    pub(crate) fn next(&self, kind: Kind) -> Next {
        match self {
            Self::NotSent(_) => kind.next(&Ended::NotSent),
            Self::Lost(_) => kind.next(&Ended::Lost),
            Self::Refused(problem) => kind.next(&Ended::Refused(problem)),
            Self::NotANode(_) => Next::Stop,
        }
    }
}

impl From<Failed> for Unanswered {
    fn from(failed: Failed) -> Self {
        match failed {
            Failed::NotSent(reason) => Self::NotSent(reason),
            Failed::Sent(reason) => Self::Lost(reason),
            Failed::TooLarge(endpoint, reason) => Self::NotANode(Error::Protocol { endpoint, reason }),
        }
    }
}

impl Call {
    /// A request that changes nothing.
    pub(crate) fn get(kind: Kind, path: impl Into<String>) -> Self {
        Self {
            kind,
            method: Method::GET,
            path: path.into(),
            headers: HeaderMap::new(),
            idempotency_key: None,
            body: Bytes::new(),
        }
    }

    /// A write, without a body yet.
    pub(crate) fn write(method: Method, path: impl Into<String>, key: Option<&IdempotencyKey>) -> Self {
        let kind = if key.is_some() { Kind::WriteOnce } else { Kind::Write };
        Self { method, idempotency_key: key.cloned(), ..Self::get(kind, path) }
    }

    /// With one more header field. [`Error::Usage`] when it cannot be sent.
    pub(crate) fn header(mut self, name: HeaderName, value: &str) -> Result<Self, Error> {
        let sent = HeaderValue::from_str(value)
            .map_err(|_| Error::Usage(format!("{name}: {value:?} cannot be sent in a header")))?;
        self.headers.append(name, sent);
        Ok(self)
    }

    /// With `body` as JSON.
    pub(crate) fn json(mut self, body: &impl Serialize) -> Result<Self, Error> {
        let bytes = serde_json::to_vec(body)
            .map_err(|error| Error::Usage(format!("this cannot be sent as JSON: {error}")))?;
        self.body = bytes.into();
        self.header(CONTENT_TYPE, "application/json")
    }

    /// With `body`, which is CBOR, and asking for an answer in it.
    pub(crate) fn cbor(mut self, body: Vec<u8>) -> Result<Self, Error> {
        self.body = body.into();
        self.header(CONTENT_TYPE, CBOR)?.header(ACCEPT, CBOR)
    }
}

impl Answer {
    /// The body read as JSON, or as CBOR where it says that it is; [`Error::Protocol`] when it is not of that shape.
    pub(crate) fn json<T: DeserializeOwned>(&self) -> Result<T, Error> {
        let is_cbor = self.headers.get(CONTENT_TYPE).is_some_and(|given| given == CBOR);
        let read = match is_cbor {
            true => cbor4ii::serde::from_slice(&self.body).map_err(|error| error.to_string()),
            false => serde_json::from_slice(&self.body).map_err(|error| error.to_string()),
        };
        read.map_err(|error| self.unexpected(format!("the body is not as expected: {error}")))
    }

    /// Its text, if that is one short line: a port for something else may say where to ask.
    fn line(&self) -> Option<&str> {
        const BYTES_MAX: usize = 200;
        let text = std::str::from_utf8(&self.body).ok()?.trim_end();
        let is_text = self.content_type().starts_with("text/plain");
        (is_text && !text.is_empty() && text.len() <= BYTES_MAX && !text.contains(char::is_control))
            .then_some(text)
    }

    /// An [`Error::Protocol`] about this answer.
    pub(crate) fn unexpected(&self, reason: String) -> Error {
        Error::Protocol { endpoint: self.endpoint.clone(), reason }
    }
}

#[cfg(test)]
mod tests;
