use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, ExtendedKeyUsagePurpose, IsCa, KeyPair,
};
use tokio::io::AsyncReadExt;

use super::*;
use crate::transport::socket::options::SEND_TIMEOUT;
use crate::transport::socket::tcp::TcpListener;

const OLD: &str = "the old secret, which has enough characters";
const NEW: &str = "the new secret, which has enough characters";

fn secrets(secrets: &[&str]) -> Option<Arc<PeerSecurity>> {
    security(secrets, false)
}

fn security(secrets: &[&str], allow_plaintext: bool) -> Option<Arc<PeerSecurity>> {
    let secrets = secrets.iter().map(|secret| (*secret).to_owned()).collect();
    Some(PeerSecurity::new(PeerCredentials::Secrets(secrets), allow_plaintext).unwrap())
}

type Ca = CertifiedIssuer<'static, KeyPair>;

fn ca() -> Ca {
    let mut params = CertificateParams::new(vec![]).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
}

fn with_certificate(name: &str, ca: &Ca, roots: &[&Ca]) -> Option<Arc<PeerSecurity>> {
    let key = KeyPair::generate().unwrap();
    let mut params = CertificateParams::new(vec![name.to_owned()]).unwrap();
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    let certificate = params.signed_by(&key, ca).unwrap();
    let credentials = PeerCredentials::Certificate {
        chain: vec![certificate.der().clone()],
        key: PrivatePkcs8KeyDer::from(key.serialize_der()).into(),
        roots: roots.iter().map(|root| root.der().clone()).collect(),
    };
    Some(PeerSecurity::new(credentials, false).unwrap())
}

/// Connects two nodes and echoes a message. Returns the identity that each side sees, or the
/// caller's error.
async fn exchange(
    caller: Option<Arc<PeerSecurity>>,
    callee: Option<Arc<PeerSecurity>>,
) -> Result<(PeerIdentity, PeerIdentity), String> {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let server = tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut first = [0];
        stream.peek(&mut first).await?;
        if first[0] == PATH_REQUEST[0] && callee.as_ref().is_some_and(|it| it.generated.is_none()) {
            // The handshake would find an invalid frame, and the caller then connects again.
            drop(stream);
            (stream, _) = listener.accept().await.unwrap();
        }
        let AcceptOutcome::Allowed(mut secured) = accept(stream, callee.as_deref()).await? else {
            return Err(io::Error::other("TLS is required"));
        };
        let mut message = [0; 4];
        secured.reader.read_exact(&mut message).await?;
        secured.writer.write_all(&message).await?;
        io::Result::Ok(secured.peer_identity)
    });
    let client = async {
        let mut secured =
            connect(&Endpoint::new(&address), caller.as_deref(), SEND_TIMEOUT).await?;
        secured.writer.write_all(b"ping").await?;
        let mut message = [0; 4];
        secured.reader.read_exact(&mut message).await?;
        assert_eq!(&message, b"ping");
        io::Result::Ok(secured.peer_identity)
    };
    let client_result = client.await.map_err(|error| explain_tls_error(error).to_string());
    // Await the server only if the client succeeded.
    Ok((client_result?, server.await.unwrap().map_err(|error| error.to_string())?))
}

#[tokio::test]
async fn accepts_peer_with_matching_secret() {
    // The steps of a rotation: accept the new secret, start using it, then remove the old one.
    let steps = [&[OLD][..], &[OLD, NEW], &[NEW, OLD], &[NEW]];
    for pair in steps.windows(2) {
        for (caller, callee) in [(pair[0], pair[1]), (pair[1], pair[0]), (pair[0], pair[0])] {
            exchange(secrets(caller), secrets(callee)).await.unwrap();
        }
    }
    for (caller, callee) in [(steps[0], steps[2]), (steps[2], steps[0]), (steps[3], steps[1])] {
        exchange(secrets(caller), secrets(callee)).await.unwrap_err();
    }
    let error = exchange(secrets(&[NEW]), secrets(&[OLD])).await.unwrap_err();
    assert!(error.contains("a different security.peer_secret"), "{error}");
    let error = exchange(secrets(&[NEW, OLD]), secrets(&[OLD])).await.unwrap_err();
    assert!(error.contains("rejected this node's security.peer_secret"), "{error}");
}

#[tokio::test]
async fn generated_secret_admits_only_those_who_can_read_it() {
    let dir = tempfile::tempdir().unwrap();
    let generated = |file| Some(PeerSecurity::with_generated_secret(file, false).unwrap());
    let open = |name| PeerSecretFile::open(&dir.path().join(name)).unwrap();
    let file = open("n1");
    let copy = secrets(&[&file.secret]);
    let n1 = generated(Some(file));
    for peer in [generated(Some(open("n2"))), copy] {
        exchange(peer.clone(), n1.clone()).await.unwrap();
        exchange(n1.clone(), peer).await.unwrap();
    }
    exchange(generated(None), n1.clone()).await.unwrap();

    // As in another container, the path does not lead to the file.
    let file = open("n3");
    hearthdb_io::fs::remove_file(&file.path).unwrap();
    for stranger in [None, secrets(&[OLD])] {
        exchange(stranger, n1.clone()).await.unwrap_err();
    }
    for stranger in [secrets(&[OLD]), generated(Some(file))] {
        let error = exchange(n1.clone(), stranger).await.unwrap_err();
        assert!(error.contains("the same security.peer_secret"), "{error}");
    }
}

#[tokio::test]
async fn replaced_credentials_apply_to_new_connections() {
    let security = secrets(&[OLD]).unwrap();
    security.replace(PeerCredentials::Secrets(vec![NEW.to_owned()])).unwrap();
    exchange(Some(Arc::clone(&security)), secrets(&[NEW])).await.unwrap();
    let too_short =
        security.replace(PeerCredentials::Secrets(vec!["short".to_owned()])).unwrap_err();
    assert_eq!(too_short, "the secret has 5 characters, but at least 32 are required");
    exchange(Some(security), secrets(&[NEW])).await.unwrap();
}

#[tokio::test]
async fn allows_plaintext_only_during_migration() {
    exchange(None, None).await.unwrap();
    exchange(None, security(&[OLD], true)).await.unwrap();
    assert!(exchange(None, secrets(&[OLD])).await.is_err());
    // A node without TLS reads the first bytes as a frame length and closes the connection.
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let server = tokio::spawn(async move {
        for _ in 0..2 {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut first = [0];
            stream.read_exact(&mut first).await.unwrap();
            if first != [TLS_HANDSHAKE_BYTE] {
                return first[0];
            }
        }
        0
    });
    connect(&Endpoint::new(&address), security(&[OLD], true).as_deref(), SEND_TIMEOUT)
        .await
        .unwrap()
        .writer
        .write_all(b"w")
        .await
        .unwrap();
    assert_eq!(server.await.unwrap(), b'w');
}

#[tokio::test]
async fn certificate_is_valid_only_for_its_names() {
    let (ca, other) = (ca(), ca());
    let n1 = || with_certificate("n1", &ca, &[&ca]);
    let (callee, caller) = exchange(n1(), with_certificate("n2", &ca, &[&ca])).await.unwrap();
    assert!(
        callee.allows_name("n2") && !callee.allows_name("n1") && caller.allows_name("N1"),
        "{callee:?} {caller:?}"
    );
    assert!(!callee.allows_name("not a name"));
    for untrusted in [
        with_certificate("n2", &other, &[&ca]),
        with_certificate("n2", &other, &[&other]),
        secrets(&[OLD]),
    ] {
        assert!(exchange(untrusted.clone(), n1()).await.is_err());
        assert!(exchange(n1(), untrusted).await.is_err());
    }
    // During a CA rotation, both CAs are accepted.
    exchange(
        with_certificate("n1", &ca, &[&ca, &other]),
        with_certificate("n2", &other, &[&ca, &other]),
    )
    .await
    .unwrap();
}
