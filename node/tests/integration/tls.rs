//! HTTPS on a real node: handshakes, client certificates and certificate reloading.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;

use hearthdb_testkit::http::raw;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa,
    KeyPair,
};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, HandshakeKind, RootCertStore, StreamOwned};
use tempfile::TempDir;

use crate::test_node::{TestNode, assert_response, assert_status};

type Ca = CertifiedIssuer<'static, KeyPair>;

fn new_ca(name: &str) -> Ca {
    let mut params = CertificateParams::new(vec![]).unwrap();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
}

/// Returns a PEM certificate signed by `ca`, and its key.
fn issue_certificate(
    ca: &Ca,
    names: &[&str],
    subject: &[(DnType, &str)],
    usage: ExtendedKeyUsagePurpose,
) -> (String, KeyPair) {
    let key = KeyPair::generate().unwrap();
    let mut params =
        CertificateParams::new(names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>())
            .unwrap();
    subject.iter().for_each(|(kind, value)| params.distinguished_name.push(kind.clone(), *value));
    params.extended_key_usages = vec![usage];
    (params.signed_by(&key, ca).unwrap().pem(), key)
}

/// Returns a client certificate whose name the token file binds to `role`.
fn client_identity(ca: &Ca, role: &str) -> Option<(String, KeyPair)> {
    let subject = [(DnType::CommonName, role)];
    Some(issue_certificate(ca, &[], &subject, ExtendedKeyUsagePurpose::ClientAuth))
}

/// The TLS files of a node. Each file is replaced atomically by a rename.
struct TlsFiles(TempDir);

impl TlsFiles {
    fn path(&self, name: &str) -> String {
        self.0.path().join(name).to_str().unwrap().to_owned()
    }

    fn write(&self, name: &str, text: &str) {
        let new = self.path("new");
        std::fs::write(&new, text).unwrap();
        std::fs::rename(new, self.path(name)).unwrap();
    }

    fn write_server_certificate(&self, ca: &Ca) {
        let (certificate, key) =
            issue_certificate(ca, &["node.example"], &[], ExtendedKeyUsagePurpose::ServerAuth);
        self.write("cert", &certificate);
        self.write("key", &key.serialize_pem());
    }
}

fn start_tls_node(ca: &Ca, client_ca: &Ca) -> (TestNode, TlsFiles) {
    let files = TlsFiles(tempfile::tempdir().unwrap());
    files.write_server_certificate(ca);
    files.write("clients", &client_ca.pem());
    let bindings = ["read", "admin"]
        .map(|it| format!("[[certificate]]\nname = '{it}'\nrole = '{it}'\nrevoked = false\n"));
    files.write("tokens", &format!("token = []\n{}", bindings.concat()));
    let mut node = TestNode::new(&[
        "--security-tls-cert",
        &files.path("cert"),
        "--security-tls-key",
        &files.path("key"),
        "--security-client-ca",
        &files.path("clients"),
        "--security-tokens",
        &files.path("tokens"),
        "--http-hosts",
        "node.example",
    ]);
    node.spawn();
    node.await_log("the store is open");
    (node, files)
}

fn client_config(roots: &[&Ca], identity: Option<(String, KeyPair)>) -> Arc<ClientConfig> {
    let mut store = RootCertStore::empty();
    roots.iter().for_each(|root| store.add(root.der().clone()).unwrap());
    #[allow(deprecated, reason = "must match the node's provider")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap();
    let builder = builder.with_root_certificates(store);
    Arc::new(match identity {
        None => builder.with_no_client_auth(),
        Some((certificate, key)) => {
            let certificate =
                <CertificateDer<'_> as rustls::pki_types::pem::PemObject>::from_pem_slice(
                    certificate.as_bytes(),
                );
            let key = PrivateKeyDer::from(PrivatePkcs8KeyDer::from(key.serialize_der()));
            builder.with_client_auth_cert(vec![certificate.unwrap()], key).unwrap()
        }
    })
}

fn connect(
    node: &TestNode,
    client: &Arc<ClientConfig>,
) -> StreamOwned<ClientConnection, TcpStream> {
    let name = ServerName::try_from("node.example").unwrap();
    let connection = ClientConnection::new(Arc::clone(client), name).unwrap();
    StreamOwned::new(connection, node.connect())
}

/// Sends a request on a new connection and returns the response and the kind of handshake.
fn https_get(
    node: &TestNode,
    client: &Arc<ClientConfig>,
    path: &str,
) -> io::Result<(String, Option<HandshakeKind>)> {
    let mut stream = connect(node, client);
    write!(stream, "GET {path} HTTP/1.1\r\nhost: node.example\r\nconnection: close\r\n\r\n")?;
    let mut response = String::new();
    // Fails if the connection closes without a TLS `close_notify` (RFC 9112, section 9.8).
    stream.read_to_string(&mut response)?;
    Ok((response, stream.conn.handshake_kind()))
}

#[test]
fn certificates_authenticate_both_sides() {
    let (ca, clients) = (new_ca("servers"), new_ca("clients"));
    let (node, _files) = start_tls_node(&ca, &clients);
    let identity = |role| client_identity(&clients, role);
    for (identity, path, expected) in [
        (None, "/livez", 200),
        (None, "/cpu", 401),
        (identity("read"), "/cpu", 200),
        (identity("read"), "/v1/logs", 403),
        (identity("admin"), "/v1/logs", 200),
        (identity("root"), "/cpu", 403),
    ] {
        let (response, _) = https_get(&node, &client_config(&[&ca], identity), path).unwrap();
        assert_status(&response, expected);
    }
    // A certificate that is not signed by a client CA is rejected.
    let untrusted = client_identity(&ca, "read");
    assert!(https_get(&node, &client_config(&[&ca], untrusted), "/livez").is_err());
    // A plaintext client receives an explanatory error.
    let response = node.get("/livez");
    assert_response(&response, 400, "Use https://");
}

/// Rotates the CA without downtime. Both CAs are trusted during the transition. Afterwards, a TLS
/// session established under the old CA can no longer be resumed. A client that has moved to the new
/// CA sees no error, on an open connection or on new ones.
#[test]
fn rotates_ca_without_restart() {
    let (old, new) = (new_ca("old"), new_ca("new"));
    let (node, files) = start_tls_node(&old, &old);
    let identity = |ca| client_identity(ca, "read");
    let (old_client, new_client) = (
        client_config(&[&old, &new], identity(&old)),
        client_config(&[&old, &new], identity(&new)),
    );
    let authenticate = |client: &Arc<ClientConfig>| match https_get(&node, client, "/cpu") {
        Ok((response, handshake)) => response.starts_with("HTTP/1.1 200").then_some(handshake),
        Err(_) => None,
    };
    assert_eq!(authenticate(&old_client), Some(Some(HandshakeKind::Full)));
    assert_eq!(authenticate(&old_client), Some(Some(HandshakeKind::Resumed)));
    assert_eq!(authenticate(&new_client), None);

    files.write("clients", &(old.pem() + &new.pem()));
    node.signal(rustix::process::Signal::HUP);
    node.wait_until("the new CA is accepted", || authenticate(&new_client).is_some());
    assert!(authenticate(&old_client).is_some());

    let mut open_connection = connect(&node, &new_client);
    let mut assert_served = || {
        write!(open_connection, "HEAD /v1/kv HTTP/1.1\r\nhost: node.example\r\n\r\n").unwrap();
        assert_status(&raw::read_until(&mut open_connection, "\r\n\r\n").unwrap(), 200);
        let without_session = client_config(&[&old, &new], identity(&new));
        assert!(authenticate(&without_session).is_some());
    };
    node.wait_until("the store serves reads", || {
        https_get(&node, &new_client, "/readyz").unwrap().0.starts_with("HTTP/1.1 200")
    });
    assert_served();

    files.write_server_certificate(&new);
    files.write("clients", &new.pem());
    node.wait_until("the old CA is rejected", || {
        assert_served();
        authenticate(&old_client).is_none()
    });
    assert!(authenticate(&new_client).is_some());
    // The server certificate changes too, possibly only after another reload. Using a new client
    // each time prevents session resumption.
    let is_rejected =
        || https_get(&node, &client_config(&[&old], identity(&new)), "/livez").is_err();
    node.wait_until("the old certificate is replaced", is_rejected);
    assert_served();
}

#[test]
fn errors_do_not_quote_misplaced_secrets() {
    let (files, ca) = (TlsFiles(tempfile::tempdir().unwrap()), new_ca("ca"));
    files.write_server_certificate(&ca);
    files.write("ca", &ca.pem());
    let (key, secret) = (ca.key().serialize_pem(), "5e".repeat(32));
    let key_part = key.lines().nth(2).unwrap();
    let token = format!("hearth_0123456789abcdef_{secret}");
    files.write("one-line", &key.replace('\n', "\\n"));
    files.write("token", &token);
    for setting in ["tls-cert", "tls-key", "client-ca", "client-crl", "tokens", "peer-secret"] {
        for value in [&key, &secret, &token, &files.path("one-line"), &files.path("token")] {
            let output = std::process::Command::new(env!("CARGO_BIN_EXE_hearthd"))
                .current_dir(&files.0)
                .env("HEARTH_SECURITY_TLS_CERT", "cert")
                .env("HEARTH_SECURITY_TLS_KEY", "key")
                .env("HEARTH_SECURITY_CLIENT_CA", "ca")
                .args(["--check-config", &format!("--security-{setting}={value}")])
                .output()
                .unwrap();
            let error = String::from_utf8(output.stderr).unwrap();
            // Any long line is a valid peer secret.
            assert!(error.contains("security.") || setting == "peer-secret", "{setting}: {error}");
            // The PEM parser prints a line as a list of bytes.
            let is_quoted = [key_part, &secret, "45, 45"].iter().any(|it| error.contains(it));
            assert!(!is_quoted, "{error}");
        }
    }
}
