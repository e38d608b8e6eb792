//! A client for one connection in either HTTP version.

use std::net::SocketAddr;

use axum::body::Body;
use axum::extract::Request;
use axum::http::{Response, Version};
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper::ext::Protocol;
use hyper::upgrade::Upgraded;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;

pub const VERSIONS: [Version; 2] = [Version::HTTP_11, Version::HTTP_2];

pub enum Connection {
    Http1(http1::SendRequest<Body>),
    Http2(http2::SendRequest<Body>),
}

/// Builds a request from a line such as `GET /`.
pub fn request(line: &str, headers: &[(&str, &str)], body: impl Into<Body>) -> Request {
    let (method, path) = line.split_once(' ').unwrap();
    let builder = Request::builder().method(method).uri(path);
    headers
        .iter()
        .fold(builder, |it, (name, value)| it.header(*name, *value))
        .body(body.into())
        .unwrap()
}

impl Connection {
    pub async fn open(address: SocketAddr, version: Version) -> Self {
        let stream = TcpStream::connect(address).await.unwrap();
        stream.set_nodelay(true).unwrap();
        Self::over(stream, version).await
    }

    pub async fn over(
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        version: Version,
    ) -> Self {
        if version == Version::HTTP_2 {
            let (sender, task) =
                http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await.unwrap();
            tokio::spawn(task);
            return Self::Http2(sender);
        }
        let (sender, task) = http1::handshake(TokioIo::new(stream)).await.unwrap();
        tokio::spawn(task.with_upgrades());
        Self::Http1(sender)
    }

    pub async fn send(&mut self, mut request: Request) -> hyper::Result<Response<Incoming>> {
        match self {
            Self::Http1(sender) => {
                request.headers_mut().entry("host").or_insert("localhost".parse().unwrap());
                sender.ready().await?;
                sender.send_request(request).await
            }
            Self::Http2(sender) => {
                *request.uri_mut() = format!("http://localhost{}", request.uri()).parse().unwrap();
                sender.send_request(request).await
            }
        }
    }

    /// Upgrades to the echo protocol at `/tunnel`, as a WebSocket does.
    pub async fn tunnel(&mut self, headers: &[(&str, &str)]) -> Tunnel {
        let request = if let Self::Http2(_) = self {
            let mut request = request("CONNECT /tunnel", headers, ());
            request.extensions_mut().insert(Protocol::from_static("echo"));
            request
        } else {
            request(
                "GET /tunnel",
                &[headers, &[("connection", "upgrade"), ("upgrade", "echo")]].concat(),
                (),
            )
        };
        Tunnel(TokioIo::new(hyper::upgrade::on(self.send(request).await.unwrap()).await.unwrap()))
    }
}

pub struct Tunnel(pub TokioIo<Upgraded>);

impl Tunnel {
    pub async fn echoes(&mut self) -> bool {
        let is_sent = self.0.write_u64(7).await.and(self.0.flush().await).is_ok();
        is_sent && crate::within_timeout(self.0.read_u64()).await.ok() == Some(7)
    }
}
