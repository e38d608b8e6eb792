//! Handlers that several tests serve.

use axum::BoxError;
use axum::body::Body;
use axum::extract::{Path, Request};
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Response};
use futures_util::TryStreamExt;
use hearth::{Error, Result, Store, Table};
use hyper_util::rt::TokioIo;

pub const VALUES: Table<String> = Table::new("");

pub async fn read(store: Store, Path(key): Path<String>) -> Result<String> {
    Ok(store.get(VALUES.key(key)).await?.ok_or_else(Error::not_found)?.value)
}

pub async fn write(store: Store, Path(key): Path<String>, value: String) -> Result<()> {
    store.put(VALUES.key(key), &value).await.map(drop)
}

pub async fn feed(store: Store, Path(prefix): Path<String>) -> Result<Body> {
    let events = store.watch(VALUES).starts_with(&prefix).with_current().await?;
    Ok(Body::from_stream(events.map_ok(|event| format!("{event:?}\n"))))
}

/// Streams the data and the trailers back.
pub async fn echo(body: Body) -> Body {
    body
}

/// Accepts an upgrade, and echoes the bytes.
pub async fn tunnel(request: Request) -> Response {
    let is_http2 = request.method() == Method::CONNECT;
    tokio::spawn(async {
        let stream = TokioIo::new(hyper::upgrade::on(request).await?);
        let (mut reader, mut writer) = tokio::io::split(stream);
        Ok::<_, BoxError>(tokio::io::copy(&mut reader, &mut writer).await?)
    });
    let headers = [("connection", "upgrade"), ("upgrade", "echo")];
    if is_http2 {
        ().into_response()
    } else {
        (StatusCode::SWITCHING_PROTOCOLS, headers).into_response()
    }
}
