//! Tests of the client against real TLS servers, both valid and misconfigured.

use std::path::PathBuf;
use std::sync::Arc;

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, date_time_ymd,
};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::version::{TLS12, TLS13};
use rustls::{RootCertStore, ServerConfig, SupportedProtocolVersion};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use super::{Identity, Tls};
use crate::client::Client;
use crate::endpoint::Endpoint;
use crate::error::{Error, Outcome};
use crate::kv::PutOptions;
use crate::mock_server::{MockServer, Reply, json};
use crate::options::Options;

const PUT_RESPONSE: &str = r#"{"key":"k","revision":7,"created":true}"#;

/// A test CA whose certificate is stored in a file.
struct Ca {
    issuer: CertifiedIssuer<'static, KeyPair>,
    dir: TempDir,
}

impl Ca {
    fn new() -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, "a CA");
        let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("ca.crt"), issuer.pem()).unwrap();
        Self { issuer, dir }
    }

    fn cert_path(&self) -> PathBuf {
        self.dir.path().join("ca.crt")
    }

    /// Returns a certificate for `name` and its key. It is valid until the end of 2099, or of 2020
    /// if `is_expired` is set.
    fn issue(&self, name: &str, is_expired: bool) -> (String, String) {
        let mut params = CertificateParams::new(vec![name.to_owned()]).unwrap();
        params.not_after = date_time_ymd(if is_expired { 2021 } else { 2100 }, 1, 1);
        let key = KeyPair::generate().unwrap();
        (params.signed_by(&key, &self.issuer).unwrap().pem(), key.serialize_pem())
    }

    /// Starts a server with a valid certificate from this CA.
    async fn serve(&self, replies: Vec<Reply>) -> MockServer {
        MockServer::start_tls(server_config(self.issue("127.0.0.1", false), None, &TLS13), replies)
            .await
    }

    /// Writes a client certificate and its key to files.
    fn identity(&self) -> Identity {
        let (cert, key) = (self.dir.path().join("me.crt"), self.dir.path().join("me.key"));
        let (certificate, key_pem) = self.issue("me", false);
        std::fs::write(&cert, certificate).unwrap();
        std::fs::write(&key, key_pem).unwrap();
        Identity { cert, key }
    }
}

/// Returns the configuration of a server that presents the given certificate and, if `client_ca` is
/// set, requires a client certificate from that CA.
fn server_config(
    (certificate, key): (String, String),
    client_ca: Option<&Ca>,
    version: &'static SupportedProtocolVersion,
) -> ServerConfig {
    #[allow(deprecated, reason = "must match the client's provider")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder = ServerConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&[version])
        .unwrap();
    let builder = match client_ca {
        None => builder.with_no_client_auth(),
        Some(ca) => {
            let mut roots = RootCertStore::empty();
            roots.add(ca.issuer.der().clone()).unwrap();
            let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider);
            builder.with_client_cert_verifier(verifier.build().unwrap())
        }
    };
    let chain = vec![CertificateDer::from_pem_slice(certificate.as_bytes()).unwrap()];
    builder.with_single_cert(chain, PrivateKeyDer::from_pem_slice(key.as_bytes()).unwrap()).unwrap()
}

fn client(endpoints: Vec<Endpoint>, ca: &Ca, identity: Option<Identity>) -> Client {
    let tls = Tls { ca: Some(ca.cert_path()), identity };
    Client::new(
        endpoints,
        Options { tls, token: Some("s3cret".parse().unwrap()), ..Options::default() },
    )
    .unwrap()
}

async fn put(client: &Client) -> Result<(), Error> {
    client.kv_put("k", "v", &PutOptions::default()).await.map(drop)
}

#[tokio::test]
async fn reuses_one_connection_to_trusted_server() {
    let ca = Ca::new();
    let node = ca.serve(vec![json("1"), json(PUT_RESPONSE)]).await;
    let client = client(vec![node.endpoint.clone()], &ca, None);
    assert_eq!(client.cpu().await.unwrap(), 1);
    put(&client).await.unwrap();
    let host = format!("host: 127.0.0.1:{}", node.endpoint.port());
    for request in node.requests() {
        assert_eq!(request.connection, 0);
        request.assert_header(&host);
        request.assert_header("authorization: Bearer s3cret");
    }
    assert!(client.check_readiness(&node.endpoint).await.is_err(), "no third reply was scripted");
}

/// Attempts a write that must fail without reaching `node`, and returns the reason.
async fn write_failure_reason(
    node: &MockServer,
    endpoint: &Endpoint,
    ca: &Ca,
    identity: Option<Identity>,
) -> String {
    let error = put(&client(vec![endpoint.clone()], ca, identity)).await.unwrap_err();
    assert_eq!(error.outcome(), Outcome::NotApplied, "{error:?}");
    assert!(node.requests().is_empty() && !error.to_string().contains("s3cret"));
    let Error::Unreachable { tried } = error else { panic!("{error:?}") };
    tried.into_iter().map(|tried| tried.reason).collect()
}

#[tokio::test]
async fn reports_invalid_server_certificate_without_sending_request() {
    let (ca, other) = (Ca::new(), Ca::new());
    for (certificate, expected) in [
        (
            other.issue("127.0.0.1", false),
            "the server certificate was issued by an untrusted CA: specify the cluster's CA with \
             --ca FILE or HEARTH_CA",
        ),
        (
            ca.issue("n1.example", false),
            "the server certificate is not valid for 127.0.0.1: connect with https:// to one of \
             n1.example",
        ),
        (
            ca.issue("127.0.0.1", true),
            "the server certificate expired at 2021-01-01T00:00:00Z: issue a new one with `hearth \
             security issue`",
        ),
    ] {
        let node = MockServer::start_tls(
            server_config(certificate, None, &TLS13),
            vec![json(PUT_RESPONSE)],
        )
        .await;
        assert_eq!(write_failure_reason(&node, &node.endpoint, &ca, None).await, expected);
    }
}

#[tokio::test]
async fn server_can_require_client_certificate() {
    let (ca, other) = (Ca::new(), Ca::new());
    for version in [&TLS12, &TLS13] {
        let config = || server_config(ca.issue("127.0.0.1", false), Some(&ca), version);
        let node = MockServer::start_tls(config(), vec![json("5")]).await;
        let reason = write_failure_reason(&node, &node.endpoint, &ca, None).await;
        assert_eq!(
            reason, "the server requires a client certificate: specify --cert FILE --key FILE",
            "{version:?}"
        );
        let reason = write_failure_reason(&node, &node.endpoint, &ca, Some(other.identity())).await;
        assert!(
            reason.starts_with("the server rejected the client certificate ("),
            "{version:?}: {reason}"
        );
        let client = client(vec![node.endpoint.clone()], &ca, Some(ca.identity()));
        assert_eq!(client.cpu().await.unwrap(), 5, "{version:?}");
    }
}

#[tokio::test]
async fn wrong_scheme_error_suggests_correct_scheme() {
    let ca = Ca::new();
    // Mimics the response of a plaintext node to input that is not HTTP.
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let plain = Endpoint::from(listener.local_addr().unwrap());
    tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        assert!(stream.read(&mut [0; 4096]).await.unwrap() > 0);
        stream.write_all(b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\n").await.unwrap();
    });
    let client = client(vec![format!("https://{plain}").parse().unwrap()], &ca, None);
    let error = put(&client).await.unwrap_err();
    assert_eq!(error.outcome(), Outcome::NotApplied);
    let expected = format!(
        "no endpoint is reachable: https://{plain} (the server does not use TLS: use \
         http://{plain})"
    );
    assert_eq!(error.to_string(), expected);

    let node = ca.serve(Vec::new()).await;
    let authority = node.endpoint.authority();
    let plain = format!("http://{authority}").parse().unwrap();
    let reason = write_failure_reason(&node, &plain, &ca, None).await;
    assert_eq!(reason, format!("the endpoint requires TLS: use https://{authority}"));
}

#[tokio::test]
async fn ca_implies_tls() {
    let ca = Ca::new();
    let node = ca.serve(vec![json(PUT_RESPONSE)]).await;
    put(&client(vec![node.endpoint.authority().parse().unwrap()], &ca, None)).await.unwrap();
}

#[tokio::test]
async fn fails_over_from_untrusted_server() {
    let (ca, other) = (Ca::new(), Ca::new());
    let bad = other.serve(Vec::new()).await;
    let good = ca.serve(vec![json(PUT_RESPONSE)]).await;
    let client = client(vec![bad.endpoint.clone(), good.endpoint.clone()], &ca, None);
    put(&client).await.unwrap();
    assert!(bad.requests().is_empty());
}

#[test]
fn files_are_read_only_for_https_and_errors_name_the_file() {
    let (ca, other) = (Ca::new(), Ca::new());
    let identity = ca.identity();
    let Identity { cert, key } = other.identity();
    let (ca_file, missing) = (ca.cert_path(), ca.dir.path().join("missing"));
    for (ca, identity, expected) in [
        (
            &missing,
            None,
            format!("cannot read {}: No such file or directory (os error 2)", missing.display()),
        ),
        (&identity.key, None, format!("{} contains no certificate", identity.key.display())),
        (
            &ca_file,
            Some(Identity { key: ca_file.clone(), ..identity.clone() }),
            format!("{} contains no unencrypted private key", ca_file.display()),
        ),
        (
            &ca_file,
            Some(Identity { cert: identity.cert.clone(), key: key.clone() }),
            format!(
                "certificate {} does not match private key {}: ",
                identity.cert.display(),
                key.display()
            ),
        ),
        (&ca_file, Some(Identity { cert, key }), String::new()),
    ] {
        let new_client = |endpoint: &str| {
            let tls = Tls { ca: Some(ca.clone()), identity: identity.clone() };
            Client::new(vec![endpoint.parse().unwrap()], Options { tls, ..Options::default() })
        };
        assert!(new_client("http://localhost:1").is_ok());
        match new_client("https://localhost:1") {
            Ok(_) => assert_eq!(expected, ""),
            Err(Error::Tls { reason: text, .. }) => {
                assert!(!expected.is_empty() && text.starts_with(&expected), "{text}")
            }
            Err(other) => panic!("{other:?}"),
        }
    }
}

#[test]
fn formats_certificate_timestamps() {
    assert_eq!(super::format_timestamp(0), "1970-01-01T00:00:00Z");
    assert_eq!(super::format_timestamp(u64::MAX), "9999-12-31T23:59:59Z");
}

#[test]
fn unreadable_file_is_the_source_of_the_error() {
    let tls = Tls { ca: Some("/no/such/ca.crt".into()), identity: None };
    let error = tls.connector().err().unwrap();
    let source = std::error::Error::source(&error).unwrap().downcast_ref::<std::io::Error>();
    assert_eq!(source.unwrap().kind(), std::io::ErrorKind::NotFound);
}
