//! The typed configuration, and the errors of a start.

use std::error::Error as _;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::time::Duration;

use hearth::testing::Cluster;
use hearth::{App, Config, NodeError, NodeErrorKind};

use crate::{empty_app, within_timeout};

fn single_node(data_dir: impl AsRef<Path>) -> Config {
    let any_port = ([127, 0, 0, 1], 0);
    Config::new().data_dir(data_dir).http_listen(any_port).peer_listen(any_port)
}

async fn failure(app: App, config: Config) -> NodeError {
    within_timeout(async { app.start(config).await?.ready().await }).await.unwrap_err()
}

#[tokio::test]
async fn invalid_settings_are_named_by_their_keys() {
    let directory = tempfile::tempdir().unwrap();
    let valid = || single_node(directory.path().join("data"));
    for (config, expected) in [
        (valid().set("nmae", "a"), "unknown key nmae; did you mean name?"),
        (valid().set("print_config", true), "unknown key print_config"),
        (valid().set("history.retention", "soon"), "\"soon\" for history.retention"),
        (valid().set("insecure", 2), "insecure: \"2\" is neither true nor false"),
        (valid().set("log.level", "debug"), "log.level: has no effect"),
        (valid().request_timeout(Duration::ZERO), "request_timeout: "),
        (valid().name("a b"), "\"a b\" for name"),
        (valid().join(Vec::<SocketAddr>::new()), "join requires a value"),
        (valid().join(["[::1]:7080", "[::1]:0"]), "for join: cannot connect to port 0"),
        (valid().initial_cluster([("a", "h:1"), ("a", "h:2")]), "a is listed twice"),
        (valid().http_advertise("host"), "for http_advertise"),
        (valid().peer_advertise("host"), "for peer_advertise"),
        (valid().app_listen(([127, 0, 0, 1], 0)), "app.listen: test serves everything"),
        (valid().app_tls_files("cert", "key"), "app.tls_cert: test serves everything"),
        (valid().tls_files("/missing/cert", "/missing/key"), "/missing/"),
        (valid().tokens_file("/missing/tokens"), "/missing/tokens"),
        (valid().peer_secret_file("/missing/secret"), "/missing/secret"),
        (valid().file("/missing/file"), "/missing/file"),
    ] {
        let error = empty_app().start(config).await.unwrap_err();
        assert_eq!(error.kind(), NodeErrorKind::Config, "{error}");
        assert!(error.to_string().contains(expected), "{error}");
        assert!(!directory.path().join("data").exists());
    }
    assert!(!format!("{:?}", valid().set("password", "s3cret")).contains("s3cret"));
}

#[tokio::test]
async fn methods_override_the_file() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "name = 'a b'\nrequest_timeout = '0s'").unwrap();
    let error = failure(empty_app(), Config::new().name("a").file(&file)).await;
    assert!(error.to_string().contains("line 2: request_timeout"), "{error}");
}

#[tokio::test]
async fn test_cluster_refuses_settings_that_it_would_replace() {
    let error = Cluster::start_with(1, empty_app, Config::new().data_dir("a")).await.unwrap_err();
    assert!(error.to_string().starts_with("data_dir: "), "{error}");
}

#[tokio::test]
async fn bind_error_has_the_io_error() {
    let directory = tempfile::tempdir().unwrap();
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let config = single_node(&directory).http_listen(taken.local_addr().unwrap());
    let error = failure(empty_app(), config).await;
    let cause: &io::Error = error.source().unwrap().downcast_ref().unwrap();
    assert_eq!((error.kind(), cause.kind()), (NodeErrorKind::Bind, io::ErrorKind::AddrInUse));
    assert!(error.to_string().ends_with("or change http_listen"), "{error}");
}

#[tokio::test]
async fn failed_setup_is_reported_with_its_error() {
    let app = || empty_app().setup(async |_, (), _| Err(io::Error::other("no luck").into()));
    let error = Cluster::start(1, app).await.unwrap_err();
    assert_eq!(error.to_string(), "the setup failed: no luck");
    assert_eq!(error.kind(), NodeErrorKind::Application);
    assert!(error.source().unwrap().is::<io::Error>());
}

#[tokio::test]
#[ignore = "slow: waits for a locked directory"]
async fn unusable_data_directories_have_distinct_kinds() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let error = failure(empty_app(), single_node(&file)).await;
    assert_eq!(error.kind(), NodeErrorKind::Store);
    assert!(error.to_string().contains(&file.path().display().to_string()), "{error}");

    let directory = tempfile::tempdir().unwrap();
    let config = single_node(&directory);
    let node = empty_app().start(config.clone()).await.unwrap();
    within_timeout(node.ready()).await.unwrap();
    let second = |rejoin| failure(empty_app(), config.clone().set("rejoin", rejoin));
    for error in futures_util::future::join_all([false, true].map(second)).await {
        assert_eq!(error.kind(), NodeErrorKind::DataDirInUse, "{error}");
    }
    node.shutdown().await.unwrap();
    assert_eq!(failure(empty_app(), config.name("other")).await.kind(), NodeErrorKind::Membership);
}
