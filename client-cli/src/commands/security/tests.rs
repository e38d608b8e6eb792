//! What `security init` writes is read back, by those who are to read it.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig};
use tempfile::TempDir;

use super::authority::{Authority, Lifetime, Subject};
use super::certificate::Certificate;
use super::node::Node;
use super::secret::{TokenFile, hash};
use crate::commands::failure::Failure;
use crate::commands::tests::{Transcript, ran, without_environment};
use crate::commands::usage::parse;
use crate::responder::{Responder, json};
use crate::tokens::Role;

/// Runs `hearth security LINE --dir DIR`; what it printed, and how it ended.
async fn security(line: &str, dir: &Path) -> (String, Result<(), Failure>) {
    let dir = dir.to_str().unwrap();
    let args = ["hearth", "security"].into_iter().chain(line.split(' ')).chain(["--dir", dir]);
    let (stdout, notes, result) = ran(parse(without_environment(), args).unwrap()).await;
    (stdout + &notes, result)
}

/// A directory that `security init` made: what holds it, and where it is.
async fn made(line: &str) -> (TempDir, std::path::PathBuf) {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path().join("s");
    security(line, &dir).await.1.unwrap();
    (folder, dir)
}

/// Every file below `dir` with its mode; of folders, the mode.
fn modes(dir: &Path) -> BTreeMap<String, u32> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_str().unwrap().to_owned();
        if path.is_dir() {
            found.extend(modes(&path).into_iter().map(|(inner, mode)| (format!("{name}/{inner}"), mode)));
        }
        found.insert(name, path.metadata().unwrap().permissions().mode() & 0o777);
    }
    found
}

fn read(dir: &Path, file: &str) -> String {
    fs::read_to_string(dir.join(file)).unwrap()
}

fn der(dir: &Path, file: &str) -> CertificateDer<'static> {
    CertificateDer::from_pem_file(dir.join(file)).unwrap()
}

fn roots(dir: &Path, file: &str) -> Arc<RootCertStore> {
    let mut roots = RootCertStore::empty();
    roots.add(der(dir, file)).unwrap();
    Arc::new(roots)
}

#[allow(deprecated, reason = "the provider of the client")]
fn provider() -> Arc<rustls::crypto::CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// Whether a client of `ca` takes `file` for a server called `name`.
fn is_server(dir: &Path, file: &str, ca: &str, name: &str) -> bool {
    let verifier = rustls::client::WebPkiServerVerifier::builder_with_provider(roots(dir, ca), provider());
    let name = ServerName::try_from(name).unwrap();
    let verifier = verifier.build().unwrap();
    rustls::client::danger::ServerCertVerifier::verify_server_cert(
        &*verifier,
        &der(dir, file),
        &[],
        &name,
        &[],
        UnixTime::now(),
    )
    .is_ok()
}

/// Whether a server of `ca` takes `file` for a client's.
fn is_client(dir: &Path, file: &str, ca: &str) -> bool {
    let verifier = WebPkiClientVerifier::builder_with_provider(roots(dir, ca), provider()).build().unwrap();
    verifier.verify_client_cert(&der(dir, file), &[], UnixTime::now()).is_ok()
}

#[tokio::test]
async fn init_makes_what_the_contract_says_for_its_owner_alone() {
    let (_folder, dir) = made("init n1=10.0.0.1,node1.example n2=10.0.0.2").await;
    let own =
        "admin.crt admin.key admin.token ca.crt ca.key n1 n2 peer-ca.crt peer-ca.key peer.secret tokens.toml";
    let node =
        "ca.crt hearthd.toml peer-ca.crt peer.crt peer.key peer.secret server.crt server.key tokens.toml";
    let of = |name: &str| node.split(' ').map(|file| format!("{name}/{file}")).collect::<Vec<_>>();
    let files = own.split(' ').map(str::to_owned).chain(of("n1")).chain(of("n2"));
    let expected =
        files.map(|file| (file.clone(), if ["n1", "n2"].contains(&&*file) { 0o700 } else { 0o600 }));
    assert_eq!(modes(&dir), expected.collect());
    assert_eq!(dir.metadata().unwrap().permissions().mode() & 0o777, 0o700);
    for shared in ["ca.crt", "peer-ca.crt", "peer.secret", "tokens.toml"] {
        assert_eq!(read(&dir, shared), read(&dir, &format!("n2/{shared}")));
    }
    let secret = read(&dir, "peer.secret");
    assert!(secret.trim().len() == 64 && secret.trim().bytes().all(|digit| digit.is_ascii_hexdigit()));

    let (_, result) = security("init n1=10.0.0.1", &dir).await;
    assert!(result.unwrap_err().to_string().starts_with(&format!("{} is there already", dir.display())));
}

#[tokio::test]
async fn certificates_are_good_for_what_they_are_meant_and_nothing_else() {
    let (_folder, dir) = made("init n1=10.0.0.1,node1.example n2=::2").await;
    for name in ["10.0.0.1", "node1.example", "n1", "localhost", "127.0.0.1", "::1"] {
        assert!(is_server(&dir, "n1/server.crt", "ca.crt", name), "{name}");
    }
    assert!(is_server(&dir, "n2/server.crt", "ca.crt", "::2"));
    assert!(!is_server(&dir, "n1/server.crt", "ca.crt", "n2"));
    assert!(!is_server(&dir, "n1/server.crt", "peer-ca.crt", "n1"));
    assert!(!is_client(&dir, "n1/server.crt", "ca.crt"), "a node's certificate would be a credential");

    assert!(
        is_server(&dir, "n1/peer.crt", "peer-ca.crt", "n1") && is_client(&dir, "n1/peer.crt", "peer-ca.crt")
    );
    assert!(!is_server(&dir, "n1/peer.crt", "peer-ca.crt", "localhost"));

    assert!(is_client(&dir, "admin.crt", "ca.crt") && !is_client(&dir, "admin.crt", "peer-ca.crt"));
    let about = |file: &str| Certificate::all(read(&dir, file).as_bytes(), &dir).unwrap().remove(0);
    assert_eq!((about("admin.crt").whose, about("admin.crt").role), ("admin".to_owned(), "admin".to_owned()));
    assert_eq!((about("ca.crt").role, about("n1/peer.crt").role), ("ca".to_owned(), "peer".to_owned()));
    for (file, days) in [("ca.crt", 3650), ("peer-ca.crt", 3650), ("n1/server.crt", 365), ("admin.crt", 365)]
    {
        let left = about(file).ends.duration_since(SystemTime::now()).unwrap().as_secs();
        assert!((days * 86_400 - 600..=days * 86_400).contains(&left), "{file}: {left}");
    }
}

#[tokio::test]
async fn the_admin_token_is_the_one_that_nodes_keep_the_hash_of() {
    let (_folder, dir) = made("init n1=10.0.0.1").await;
    let file: TokenFile = toml::from_str(&read(&dir, "tokens.toml")).unwrap();
    let [entry] = &file.token[..] else { panic!("{file:?}") };
    let token = read(&dir, "admin.token");
    let Some(["hearth", id, secret]) = token.trim().split('_').collect::<Vec<_>>().first_chunk().copied()
    else {
        panic!("{token}")
    };
    assert_eq!((id.len(), secret.len(), entry.salt.len(), entry.hash.len()), (16, 64, 32, 64));
    assert_eq!((entry.id.as_str(), entry.name.as_str(), entry.role), (id, "admin", Role::Admin));
    let salt: Vec<u8> =
        (0..16).map(|at| u8::from_str_radix(&entry.salt[2 * at..2 * at + 2], 16).unwrap()).collect();
    assert_eq!(hash(&salt, secret), entry.hash);
}

/// Test case 2 of RFC 4231: another implementation has to come to the same.
#[test]
fn the_hash_is_hmac_sha256() {
    let expected = "5bdcc146bf60754e6a042426089575c75a003f089d2739839dec58b964ec3843";
    assert_eq!(hash(b"Jefe", "what do ya want for nothing?"), expected);
}

#[tokio::test]
async fn a_node_is_asked_with_nothing_but_these_files() {
    let (_folder, dir) = made("init n1=127.0.0.1").await;
    let clients =
        WebPkiClientVerifier::builder_with_provider(roots(&dir, "n1/ca.crt"), provider()).build().unwrap();
    let key = PrivateKeyDer::from_pem_file(dir.join("n1/server.key")).unwrap();
    let config =
        ServerConfig::builder_with_provider(provider()).with_safe_default_protocol_versions().unwrap();
    let config =
        config.with_client_cert_verifier(clients).with_single_cert(vec![der(&dir, "n1/server.crt")], key);
    let node = Responder::start_tls(config.unwrap(), vec![json("7")]).await;
    let mut args =
        vec!["hearth".to_owned(), "cpu".to_owned(), "--endpoints".to_owned(), node.endpoint.to_string()];
    for (flag, file) in
        [("ca", "ca.crt"), ("cert", "admin.crt"), ("key", "admin.key"), ("token-file", "admin.token")]
    {
        args.extend([format!("--{flag}"), dir.join(file).display().to_string()]);
    }
    let (stdout, notes, result) = ran(parse(without_environment(), args).unwrap()).await;
    result.unwrap();
    assert_eq!((stdout.as_str(), notes.as_str()), ("7\n", ""));
    let authorization = format!("authorization: Bearer {}", read(&dir, "admin.token").trim());
    assert!(node.asked()[0].headers.contains(&authorization));
}

#[tokio::test]
async fn configurations_name_every_node_and_every_file() {
    let (_folder, dir) = made("init n1=127.0.0.1 n2=127.0.0.1 n3=fd00::3,node3.example").await;
    let table = |file: &str| toml::from_str::<toml::Table>(&read(&dir, file)).unwrap();
    let (first, second, third) =
        (table("n1/hearthd.toml"), table("n2/hearthd.toml"), table("n3/hearthd.toml"));
    let text = |table: &toml::Table, key: &str| table[key].as_str().unwrap().to_owned();
    for table in [&first, &second, &third] {
        let expected = "n1=127.0.0.1:7080,n2=127.0.0.1:7081,n3=[fd00::3]:7080";
        assert_eq!(text(table, "initial_cluster"), expected);
        let security = table["security"].as_table().unwrap();
        assert_eq!(security.len(), 5);
        assert!(security.values().all(|file| Path::new(file.as_str().unwrap()).is_file()), "{security}");
    }
    assert_eq!(text(&second, "http_listen"), "127.0.0.1:8081");
    assert_eq!(text(&second, "data_dir"), dir.join("n2/data").display().to_string());
    assert_eq!((text(&third, "name"), text(&third, "http_listen")), ("n3".into(), "[::]:8080".into()));
    assert_eq!(text(&third, "http_advertise"), "[fd00::3]:8080");
    // The lines in place of the secret are right as well.
    let hidden = read(&dir, "n1/hearthd.toml").replace("# peer_", "peer_");
    let security = toml::from_str::<toml::Table>(&hidden).unwrap()["security"].as_table().unwrap().clone();
    assert!(security["peer_cert"].as_str().unwrap().ends_with("/n1/peer.crt") && security.len() == 8);

    let (_folder, dir) = made("init n1=host1 --install-dir /etc/hearth").await;
    let table = toml::from_str::<toml::Table>(&read(&dir, "n1/hearthd.toml")).unwrap();
    assert_eq!(table["security"]["tls_key"].as_str(), Some("/etc/hearth/server.key"));
    assert_eq!(
        (table["data_dir"].as_str(), table["http_listen"].as_str()),
        (Some("/var/lib/hearth"), Some("0.0.0.0:8080"))
    );
}

#[tokio::test]
async fn issue_equips_a_node_that_comes_later_and_renews_one_that_is_there() {
    let (_folder, dir) = made("init n1=10.0.0.1 n2=10.0.0.2").await;
    let (text, result) = security("issue n4=10.0.0.2,n4.example", &dir).await;
    result.unwrap();
    assert!(text.starts_with(&format!("made {}/n4, good until ", dir.display())), "{text}");
    let table = toml::from_str::<toml::Table>(&read(&dir, "n4/hearthd.toml")).unwrap();
    assert_eq!(table["join"].to_string(), r#"["10.0.0.1:7080", "10.0.0.2:7080"]"#);
    assert_eq!(table["peer_advertise"].as_str(), Some("10.0.0.2:7081"));
    assert!(is_server(&dir, "n4/server.crt", "ca.crt", "n4.example"));
    assert!(is_server(&dir, "n4/peer.crt", "peer-ca.crt", "n4"));

    let before = read(&dir, "n1/server.crt");
    let moved = security("issue n1=10.0.0.9", &dir).await.1.unwrap_err().to_string();
    assert!(moved.contains("advertises 10.0.0.1:8080") && read(&dir, "n1/server.crt") == before, "{moved}");
    fs::write(dir.join("n1/tokens.toml"), "token = []").unwrap();
    fs::write(dir.join("n1/hearthd.toml"), "changed by hand").unwrap();
    let (text, result) = security("issue n1=10.0.0.9 --valid-for 40d", &dir).await;
    result.unwrap();
    assert!(text.starts_with(&format!("renewed {}/n1 until ", dir.display())), "{text}");
    assert_eq!(read(&dir, "n1/hearthd.toml"), "changed by hand");
    assert_eq!(read(&dir, "n1/tokens.toml"), "token = []");
    assert!(read(&dir, "n1/server.crt") != before && is_server(&dir, "n1/server.crt", "ca.crt", "10.0.0.9"));

    // While one CA takes over from another both are in the file; the key says which signs.
    let (_other, other) = made("init n1=10.0.0.1").await;
    fs::write(dir.join("ca.crt"), read(&other, "ca.crt") + &read(&dir, "ca.crt")).unwrap();
    security("client reader --role read", &dir).await.1.unwrap();
    fs::copy(dir.join("n4/ca.crt"), dir.join("own.crt")).unwrap();
    assert!(is_client(&dir, "reader.crt", "own.crt"));
    fs::copy(other.join("ca.key"), dir.join("peer-ca.key")).unwrap();
    let (_, result) = security("issue n5=10.0.0.5", &dir).await;
    let (key, file) = (dir.join("peer-ca.key"), dir.join("peer-ca.crt"));
    let expected = format!("{} is not the key of a certificate in {}", key.display(), file.display());
    assert_eq!(result.unwrap_err().to_string(), expected);
}

#[tokio::test]
async fn a_revoked_name_stays_revoked_on_every_node() {
    let (_folder, dir) = made("init n1=10.0.0.1 n2=10.0.0.2").await;
    assert!(security("revoke nobody", &dir).await.1.is_err());
    security("revoke admin", &dir).await.1.unwrap();
    security("issue n1=10.0.0.1 n3=10.0.0.3", &dir).await.1.unwrap();
    let expected: toml::Table =
        "token = []\n[[certificate]]\nname = 'admin'\nrevoked = true".parse().unwrap();
    for node in ["n1", "n2", "n3"] {
        assert_eq!(read(&dir, &format!("{node}/tokens.toml")).parse::<toml::Table>().unwrap(), expected);
    }
    assert!(security("client admin --role admin", &dir).await.1.is_err());
}

#[tokio::test]
async fn show_marks_what_ends_soon_and_fails_when_something_has_ended() {
    let (_folder, dir) = made("init n1=10.0.0.1,node1.example").await;
    let show = async |path: &Path, format: &str| {
        let args = ["hearth", "security", "show", path.to_str().unwrap(), "-o", format];
        let (stdout, _, result) = ran(parse(without_environment(), args).unwrap()).await;
        (stdout, result)
    };
    let (text, result) = show(&dir, "table").await;
    result.unwrap();
    let words = |line: &str| line.split("  ").map(str::trim).filter(|word| !word.is_empty()).count();
    assert!(text.lines().count() == 8 && text.lines().all(|line| words(line) == 6), "{text}");
    assert!(text.contains("10.0.0.1,node1.example,n1,localhost,127.0.0.1,::1"), "{text}");

    security("issue n1=10.0.0.1,node1.example --valid-for 20d", &dir).await.1.unwrap();
    let (text, result) = show(&dir, "table").await;
    result.unwrap();
    assert_eq!(text.matches("  19 !\n").count(), 2, "{text}");
    let next = format!(
        "\nto renew them:\n\n  hearth security issue n1=10.0.0.1,node1.example --dir {}\n",
        dir.display()
    );
    assert!(text.ends_with(&next), "{text}");

    let day = Duration::from_secs(86_400);
    let lifetime = Lifetime { begins: SystemTime::now() - 3 * day, ends: SystemTime::now() - day };
    let subject = Subject::Client { name: "late", role: Role::Write };
    Authority::read(&dir, "ca").unwrap().sign(subject, lifetime).unwrap().write(&dir, "late").unwrap();
    let late = dir.join("late.crt");
    let (text, result) = show(&late, "table").await;
    assert!(matches!(result, Err(Failure::Reported)) && text.contains("  ENDED\n"), "{text}");
    let (text, result) = show(&late, "json").await;
    assert!(matches!(result, Err(Failure::Reported)));
    let shown: serde_json::Value = serde_json::from_str(&text).unwrap();
    assert_eq!(
        (&shown[0]["whose"], &shown[0]["role"], &shown[0]["days_left"]),
        (&"late".into(), &"write".into(), &0.into())
    );

    let key = dir.join("late.key");
    let (_, result) = show(&key, "table").await;
    assert_eq!(result.unwrap_err().to_string(), format!("there is no certificate in {}", key.display()));
}

#[test]
fn nodes_are_a_name_and_hosts() {
    let node = Node::parse("n1=10.0.0.1,node1.example,[::1]").unwrap();
    assert_eq!((node.name.as_str(), node.hosts.join(" ").as_str()), ("n1", "10.0.0.1 node1.example ::1"));
    for (text, expected) in [
        ("n1", "expected NAME=HOST,… as in n1=10.0.0.1,node1.example"),
        ("n 1=a", "the name must be 1 to 64 letters, digits, dots, dashes and underscores"),
        ("..=a", "\"..\" cannot stand in a certificate: a node's name must be that of a host"),
        ("n1=", "\"\" is no name or address of a host; it has no port here"),
        ("n1=a:80", "\"a:80\" is no name or address of a host; it has no port here"),
    ] {
        assert_eq!(Node::parse(text).unwrap_err(), expected);
    }
}

#[tokio::test]
async fn what_is_printed_is_as_written() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path().display().to_string();
    let mut transcript = Transcript { hidden: vec![(dir.clone(), "DIR")], ..Transcript::default() };
    for line in [
        "security -h",
        "security init -h",
        &format!("security init n1=10.0.0.1,node1.example n2=10.0.0.2 --dir {dir}/s"),
        &format!("security init n1=host1 --install-dir /etc/hearth --dir {dir}/t"),
        &format!("security init n1=host1 --dir {dir}/u -o json"),
        &format!("security init n1=host1 --dir {dir}/s"),
        &format!("security init n1=host1 n1=host2 --dir {dir}/v"),
        &format!("security init n1=host1 --install-dir etc --dir {dir}/v"),
        "security issue -h",
        &format!("security issue n3=host3 --dir {dir}/none"),
        "security client -h",
        "security show -h",
    ] {
        transcript.add(line, Vec::new()).await;
    }
    transcript.compare("security/transcript.txt", include_str!("transcript.txt"));
}
