//! A gRPC client for one endpoint of etcd or Hearth.

use std::error::Error;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::Stream;
use http::uri::{Authority, PathAndQuery};
use http::{HeaderName, HeaderValue, Uri};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tonic::client::Grpc;
use tonic::metadata::MetadataMap;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Response, Status, Streaming};

use crate::codec::Codec;
use crate::message::Message;
use crate::path;
use crate::proto::*;

/// Time allowed for name resolution and the TCP and TLS handshakes.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Idle time after which a connection with open calls is pinged, and also the timeout for that
/// ping. etcd disconnects clients that ping much more often, or without an open call.
const PING_INTERVAL: Duration = Duration::from_secs(15);

/// Maximum size of a response, which is the most that etcd sends.
const RESPONSE_BYTES_MAX: usize = i32::MAX as usize;

/// A client with one HTTP/2 connection, which its clones share. If the connection is lost, the
/// next call opens another. Calls are never retried and have no deadline.
///
/// A method fails with the server's status, unchanged, or with a status that names the endpoint
/// and the cause if the connection failed. A write may have taken effect in the latter case.
#[derive(Debug, Clone)]
pub struct Client {
    grpc: Grpc<Channel>,
    url: Arc<str>,
    /// Sent with every call.
    metadata: http::HeaderMap,
}

/// Defines one method of [`Client`] per unary gRPC method.
macro_rules! unary_methods {
    ($($name:ident($request:ty) -> $response:ty = $path:ident;)*) => {$(
        #[doc = concat!("Calls [`path::", stringify!($path), "`].")]
        pub async fn $name(&self, request: $request) -> Result<$response, Status> {
            self.unary(path::$path, request).await
        }
    )*};
}

impl Client {
    /// Connects to `url`, which is `http://host:port`, `https://host:port` or `host:port`. Without
    /// a scheme, TLS is used if `tls` is given.
    ///
    /// # Errors
    /// Returns `InvalidArgument` for an invalid URL or for `https` without `tls`, and `Unavailable`
    /// if no connection is established within 5 seconds.
    pub async fn connect(url: &str, tls: Option<Arc<ClientConfig>>) -> Result<Self, Status> {
        let invalid = |why: &str| Status::invalid_argument(format!("endpoint {url:?}: {why}"));
        let malformed = || invalid("expected host:port, http://host:port or https://host:port");
        let uri: Uri = url.parse().map_err(|_| malformed())?;
        let authority = match uri.authority() {
            Some(authority)
                if authority.port().is_some()
                    && !authority.as_str().contains('@')
                    && uri
                        .path_and_query()
                        .is_none_or(|path| matches!(path.as_str(), "" | "/")) =>
            {
                authority.clone()
            }
            _ => return Err(malformed()),
        };
        let tls = match (uri.scheme_str(), tls) {
            (Some("http"), _) | (None, None) => None,
            (Some("https") | None, Some(tls)) => {
                let mut tls = Arc::unwrap_or_clone(tls);
                tls.alpn_protocols = vec![b"h2".to_vec()];
                Some(TlsConnector::from(Arc::new(tls)))
            }
            (Some("https"), None) => return Err(invalid("https needs a CA certificate")),
            (Some(_), _) => return Err(malformed()),
        };
        let scheme = if tls.is_some() { "https" } else { "http" };
        let endpoint = Endpoint::from_shared(format!("{scheme}://{authority}"))
            .map_err(|_| malformed())?
            .http2_keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(PING_INTERVAL)
            .keep_alive_while_idle(false);
        let connector = tower::service_fn(move |_: Uri| {
            let socket = open_socket(authority.clone(), tls.clone());
            async move {
                let socket = tokio::time::timeout(CONNECT_TIMEOUT, socket).await;
                let late = |_| io::Error::other(format!("not connected in {CONNECT_TIMEOUT:?}"));
                socket.map_err(late)?.map(TokioIo::new)
            }
        });
        let channel = endpoint.connect_with_connector(connector).await;
        let channel = channel.map_err(|error| unavailable(url, &error))?;
        Ok(Self {
            grpc: Grpc::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX),
            url: url.into(),
            metadata: http::HeaderMap::new(),
        })
    }

    /// Returns a client that authenticates its calls with `token`.
    ///
    /// # Errors
    /// Returns `InvalidArgument` if the token contains control characters.
    pub fn with_token(self, token: &str) -> Result<Self, Status> {
        self.with_metadata("token", token)
    }

    /// Returns a client that sends this metadata with its calls, in place of any earlier value.
    ///
    /// # Errors
    /// Returns `InvalidArgument` if the name or the value is not allowed in an HTTP header.
    pub fn with_metadata(mut self, name: &'static str, value: &str) -> Result<Self, Status> {
        let invalid = |why: &dyn Error| Status::invalid_argument(format!("metadata {name}: {why}"));
        let key = HeaderName::try_from(name).map_err(|error| invalid(&error))?;
        let mut value = HeaderValue::try_from(value).map_err(|error| invalid(&error))?;
        // Keeps tokens out of debug output.
        value.set_sensitive(true);
        self.metadata.insert(key, value);
        Ok(self)
    }

    unary_methods! {
        range(RangeRequest) -> RangeResponse = RANGE;
        put(PutRequest) -> PutResponse = PUT;
        delete_range(DeleteRangeRequest) -> DeleteRangeResponse = DELETE_RANGE;
        txn(TxnRequest) -> TxnResponse = TXN;
        compact(CompactionRequest) -> CompactionResponse = COMPACT;
        lease_grant(LeaseGrantRequest) -> LeaseGrantResponse = LEASE_GRANT;
        lease_revoke(LeaseRevokeRequest) -> LeaseRevokeResponse = LEASE_REVOKE;
        lease_time_to_live(LeaseTimeToLiveRequest) -> LeaseTimeToLiveResponse = LEASE_TIME_TO_LIVE;
        lease_leases(LeaseLeasesRequest) -> LeaseLeasesResponse = LEASE_LEASES;
        member_list(MemberListRequest) -> MemberListResponse = MEMBER_LIST;
        member_add(MemberAddRequest) -> MemberAddResponse = MEMBER_ADD;
        member_remove(MemberRequest) -> MemberListResponse = MEMBER_REMOVE;
        member_update(MemberUpdateRequest) -> MemberListResponse = MEMBER_UPDATE;
        member_promote(MemberRequest) -> MemberListResponse = MEMBER_PROMOTE;
        hash_kv(HashKvRequest) -> HashResponse = HASH_KV;
        defragment(EmptyRequest) -> EmptyResponse = DEFRAGMENT;
        lock(LockRequest) -> LockResponse = LOCK;
        unlock(UnlockRequest) -> EmptyResponse = UNLOCK;
        status(StatusRequest) -> StatusResponse = STATUS;
        alarm(AlarmRequest) -> AlarmResponse = ALARM;
        move_leader(MoveLeaderRequest) -> EmptyResponse = MOVE_LEADER;
        authenticate(AuthenticateRequest) -> AuthenticateResponse = AUTHENTICATE;
        health_check(HealthCheckRequest) -> HealthCheckResponse = HEALTH_CHECK;
        user_list(EmptyRequest) -> UsersResponse = USER_LIST;
    }

    /// Starts the download of a snapshot file.
    pub async fn snapshot(&self) -> Result<Streaming<SnapshotResponse>, Status> {
        self.streaming(path::SNAPSHOT, futures_util::stream::iter([EmptyRequest {}])).await
    }

    /// Opens a watch stream. See [`Self::streaming`] for when this returns.
    pub async fn watch(
        &self,
        requests: impl Stream<Item = WatchRequest> + Send + 'static,
    ) -> Result<Streaming<WatchResponse>, Status> {
        self.streaming(path::WATCH, requests).await
    }

    /// Opens a stream of lease renewals. See [`Self::streaming`] for when this returns.
    pub async fn lease_keep_alive(
        &self,
        requests: impl Stream<Item = LeaseKeepAliveRequest> + Send + 'static,
    ) -> Result<Streaming<LeaseKeepAliveResponse>, Status> {
        self.streaming(path::LEASE_KEEP_ALIVE, requests).await
    }

    /// Calls the unary method at `path`.
    pub async fn unary<Req: Message, Resp: Message>(
        &self,
        path: &'static str,
        request: Req,
    ) -> Result<Resp, Status> {
        let (mut grpc, request) = self.prepare(request).await?;
        let path = PathAndQuery::from_static(path);
        self.finish(grpc.unary(request, path, Codec::default()).await)
    }

    /// Calls the streaming method at `path`. etcd sends its headers with its first response, so
    /// this waits forever unless `requests` yields a request that has one.
    pub async fn streaming<Req: Message, Resp: Message>(
        &self,
        path: &'static str,
        requests: impl Stream<Item = Req> + Send + 'static,
    ) -> Result<Streaming<Resp>, Status> {
        let (mut grpc, request) = self.prepare(requests).await?;
        let path = PathAndQuery::from_static(path);
        self.finish(grpc.streaming(request, path, Codec::default()).await)
    }

    async fn prepare<T>(&self, message: T) -> Result<(Grpc<Channel>, Request<T>), Status> {
        let mut grpc = self.grpc.clone();
        grpc.ready().await.map_err(|error| unavailable(&self.url, &error))?;
        let mut request = Request::new(message);
        *request.metadata_mut() = MetadataMap::from_headers(self.metadata.clone());
        Ok((grpc, request))
    }

    fn finish<T>(&self, result: Result<Response<T>, Status>) -> Result<T, Status> {
        // Only a status that was produced locally has a source.
        result.map(Response::into_inner).map_err(|status| match status.source() {
            Some(cause) => unavailable(&self.url, cause),
            None => status,
        })
    }
}

/// A TCP stream, with or without TLS.
trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Socket for T {}

async fn open_socket(
    authority: Authority,
    tls: Option<TlsConnector>,
) -> io::Result<Box<dyn Socket>> {
    let tcp = TcpStream::connect(authority.as_str()).await?;
    tcp.set_nodelay(true)?;
    let Some(tls) = tls else {
        return Ok(Box::new(tcp));
    };
    let host = authority.host().trim_matches(['[', ']']).to_owned();
    let name = ServerName::try_from(host).map_err(io::Error::other)?;
    Ok(Box::new(tls.connect(name, tcp).await?))
}

/// Describes a transport failure by its root cause. The outer errors only say "transport error".
fn unavailable(url: &str, mut error: &(dyn Error + 'static)) -> Status {
    while let Some(cause) = error.source() {
        error = cause;
    }
    Status::new(Code::Unavailable, format!("{url}: {error}"))
}
