//! HTTP over TLS of a real node: handshakes, client certificates, and files that change meanwhile.

use std::io::{self, Read, Write};
use std::sync::Arc;

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair,
};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, HandshakeKind, RootCertStore, StreamOwned};
use tempfile::TempDir;

use crate::served::Served;

type Ca = CertifiedIssuer<'static, KeyPair>;

fn ca(name: &str) -> Ca {
    let mut params = CertificateParams::new(vec![]).unwrap();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
}

/// A certificate of `ca` in PEM, and its key.
fn certificate(
    ca: &Ca,
    names: &[&str],
    subject: &[(DnType, &str)],
    usage: ExtendedKeyUsagePurpose,
) -> (String, KeyPair) {
    let key = KeyPair::generate().unwrap();
    let mut params =
        CertificateParams::new(names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>()).unwrap();
    subject.iter().for_each(|(kind, value)| params.distinguished_name.push(kind.clone(), *value));
    params.extended_key_usages = vec![usage];
    (params.signed_by(&key, ca).unwrap().pem(), key)
}

/// The files of a node. Each is replaced as a whole, as `mv` does.
struct Files(TempDir);

impl Files {
    fn path(&self, name: &str) -> String {
        self.0.path().join(name).to_str().unwrap().to_owned()
    }

    fn write(&self, name: &str, text: &str) {
        let new = self.path("new");
        std::fs::write(&new, text).unwrap();
        std::fs::rename(new, self.path(name)).unwrap();
    }

    fn write_server(&self, ca: &Ca) {
        let (certificate, key) = certificate(ca, &["node.example"], &[], ExtendedKeyUsagePurpose::ServerAuth);
        self.write("cert", &certificate);
        self.write("key", &key.serialize_pem());
    }
}

fn node(ca: &Ca, clients: &Ca) -> (Served, Files) {
    let files = Files(tempfile::tempdir().unwrap());
    files.write_server(ca);
    files.write("clients", &clients.pem());
    let mut node = Served::new(&[
        "--security-tls-cert",
        &files.path("cert"),
        "--security-tls-key",
        &files.path("key"),
        "--security-client-ca",
        &files.path("clients"),
        "--http-hosts",
        "node.example",
    ]);
    node.spawn();
    node.await_log("the store is open");
    (node, files)
}

fn client(roots: &[&Ca], shown: Option<(String, KeyPair)>) -> Arc<ClientConfig> {
    let mut store = RootCertStore::empty();
    roots.iter().for_each(|root| store.add(root.der().clone()).unwrap());
    #[allow(deprecated, reason = "it is the one of the node")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder =
        ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
    let builder = builder.with_root_certificates(store);
    Arc::new(match shown {
        None => builder.with_no_client_auth(),
        Some((certificate, key)) => {
            let certificate = <CertificateDer<'_> as rustls::pki_types::pem::PemObject>::from_pem_slice(
                certificate.as_bytes(),
            );
            let key = PrivateKeyDer::from(PrivatePkcs8KeyDer::from(key.serialize_der()));
            builder.with_client_auth_cert(vec![certificate.unwrap()], key).unwrap()
        }
    })
}

/// Asks over a connection of its own; gives the answer, and how the handshake went.
fn ask(node: &Served, client: &Arc<ClientConfig>, path: &str) -> io::Result<(String, Option<HandshakeKind>)> {
    let name = ServerName::try_from("node.example").unwrap();
    let connection = ClientConnection::new(Arc::clone(client), name).unwrap();
    let mut stream = StreamOwned::new(connection, node.connect());
    write!(stream, "GET {path} HTTP/1.1\r\nhost: node.example\r\nconnection: close\r\n\r\n")?;
    let mut answer = String::new();
    // An error when the connection ends without TLS saying so (RFC 9112, section 9.8).
    stream.read_to_string(&mut answer)?;
    Ok((answer, stream.conn.handshake_kind()))
}

#[test]
fn certificates_say_who_both_sides_are() {
    let (ca, clients) = (ca("servers"), ca("clients"));
    let (node, _files) = node(&ca, &clients);
    let shown = |role: &str| {
        let subject = [(DnType::CommonName, "alice"), (DnType::OrganizationalUnitName, role)];
        Some(certificate(&clients, &[], &subject, ExtendedKeyUsagePurpose::ClientAuth))
    };
    for (shown, path, expected) in [
        (None, "/livez", "200"),
        (None, "/cpu", "401"),
        (shown("read"), "/cpu", "200"),
        (shown("read"), "/v1/logs", "403"),
        (shown("admin"), "/v1/logs", "200"),
        (shown("root"), "/cpu", "401"),
    ] {
        let (answer, _) = ask(&node, &client(&[&ca], shown), path).unwrap();
        assert!(answer.starts_with(&format!("HTTP/1.1 {expected}")), "{path}: {answer}");
    }
    // A certificate that no CA of clients has signed is none.
    let stranger =
        certificate(&ca, &[], &[(DnType::CommonName, "mallory")], ExtendedKeyUsagePurpose::ClientAuth);
    assert!(ask(&node, &client(&[&ca], Some(stranger)), "/livez").is_err());
    // Who speaks no TLS is told so.
    let answer = node.get("/livez");
    assert!(answer.starts_with("HTTP/1.1 400") && answer.contains("ask https://"), "{answer}");
}

/// From one CA to the next, while clients go on: both are taken for a time, and then a session of the old one does not
/// let anybody in.
#[test]
fn the_ca_changes_while_the_node_runs() {
    let (old, new) = (ca("old"), ca("new"));
    let (node, files) = node(&old, &old);
    let shown = |ca: &Ca| {
        let subject = [(DnType::CommonName, "alice"), (DnType::OrganizationalUnitName, "read")];
        Some(certificate(ca, &[], &subject, ExtendedKeyUsagePurpose::ClientAuth))
    };
    let (old_client, new_client) = (client(&[&old, &new], shown(&old)), client(&[&old, &new], shown(&new)));
    let is_in = |client: &Arc<ClientConfig>| match ask(&node, client, "/cpu") {
        Ok((answer, handshake)) => answer.starts_with("HTTP/1.1 200").then_some(handshake),
        Err(_) => None,
    };
    assert_eq!(is_in(&old_client), Some(Some(HandshakeKind::Full)));
    assert_eq!(is_in(&old_client), Some(Some(HandshakeKind::Resumed)));
    assert_eq!(is_in(&new_client), None);

    files.write("clients", &(old.pem() + &new.pem()));
    node.signal(rustix::process::Signal::HUP);
    node.until("the new CA is accepted", || is_in(&new_client).is_some());
    assert!(is_in(&old_client).is_some());

    files.write_server(&new);
    files.write("clients", &new.pem());
    node.until("the old CA is rejected", || is_in(&old_client).is_none());
    assert!(is_in(&new_client).is_some());
    // Its server certificate is another one as well, perhaps only when it has read the files once more. A client that is
    // new each time resumes no session.
    let is_refused = || ask(&node, &client(&[&old], shown(&new)), "/livez").is_err();
    node.until("the old certificate is replaced", is_refused);
}
