//! A gRPC server that answers small puts and gets with constants. Its rate is about the highest
//! that the client can measure on this machine.

use std::net::SocketAddr;
use std::path::Path;

use anyhow::Result;
use bytes::Bytes;
use h2::RecvStream;
use h2::server::{Builder, SendResponse};
use hearth_etcd::path;
use hearth_etcd::proto::{KeyValue, PutResponse, RangeResponse, ResponseHeader};
use hearth_testing::address::free_address;
use hearth_testing::cluster::READY_TIMEOUT;
use hearth_testing::process::Process;
use hearth_testing::wait;
use http::{HeaderMap, HeaderValue, Response, header};
use tokio::net::{TcpListener, TcpStream};

use super::workloads::SMALL;
use crate::versus::channel::{CONTENT_TYPE, Channel, WINDOW_BYTES, encode_frame};

/// Starts the server in its own process, so that its CPU time is separate from the client's.
pub async fn start(directory: &Path) -> Result<(Process, SocketAddr)> {
    let (address, log) = (free_address()?, directory.join("no-op.log"));
    let arguments = ["no-op".to_owned(), address.to_string()];
    let process = Process::start_program(&std::env::current_exe()?, &arguments, &[], &log)?;
    wait::until(READY_TIMEOUT, "the no-op server", async || Channel::open(address).await).await?;
    Ok((process, address))
}

pub async fn serve(address: SocketAddr) -> Result<()> {
    let listener = TcpListener::bind(address).await?;
    loop {
        // The client reports the failure of a connection or a call.
        tokio::spawn(serve_connection(listener.accept().await?.0));
    }
}

async fn serve_connection(stream: TcpStream) -> Result<()> {
    let header = Some(ResponseHeader { revision: 1, ..ResponseHeader::default() });
    let value = vec![0; SMALL.value_bytes].into();
    let kvs = vec![KeyValue { key: SMALL.key(0), value, ..KeyValue::default() }];
    let put = Bytes::from(encode_frame(&PutResponse { header: header.clone(), prev_kv: None }));
    let range = Bytes::from(encode_frame(&RangeResponse { header, kvs, more: false, count: 1 }));
    stream.set_nodelay(true)?;
    let mut connection =
        Builder::new().initial_connection_window_size(WINDOW_BYTES).handshake(stream).await?;
    while let Some((request, sender)) = connection.accept().await.transpose()? {
        let message = if request.uri().path() == path::PUT { &put } else { &range };
        tokio::spawn(respond(request.into_body(), sender, message.clone()));
    }
    Ok(())
}

async fn respond(
    mut body: RecvStream,
    mut sender: SendResponse<Bytes>,
    message: Bytes,
) -> Result<()> {
    while let Some(chunk) = body.data().await {
        body.flow_control().release_capacity(chunk?.len())?;
    }
    let head = Response::builder().header(header::CONTENT_TYPE, &CONTENT_TYPE).body(())?;
    let mut stream = sender.send_response(head, false)?;
    stream.send_data(message, false)?;
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", HeaderValue::from_static("0"));
    Ok(stream.send_trailers(trailers)?)
}
