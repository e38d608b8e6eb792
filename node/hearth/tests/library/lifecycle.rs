//! Starting and stopping nodes, and the settings of an application.

use axum::Router;
use axum::routing::get;
use futures_util::StreamExt;
use hearth::prometheus::IntCounter;
use hearth::settings::{Check, Settings};
use hearth::testing::Cluster;
use hearth::{App, Code, Context, Event, Key, Role, Table};
use hearth_testing::http::Client;

use crate::{client, empty_app, start, within_timeout};

const GREETING: Key<String> = Key::new("greeting");

/// Returns the reason why a single node does not start.
async fn start_error(app: App, flags: &[&str]) -> String {
    let directory = tempfile::tempdir().unwrap();
    let data_dir = format!("--data-dir={}/data", directory.path().display());
    let own = [&*data_dir, "--http-listen=127.0.0.1:0", "--peer-listen=127.0.0.1:0"];
    let error = app.start([&own, flags].concat()).await.err().unwrap().to_string();
    assert!(!directory.path().join("data").exists());
    error
}

#[tokio::test]
async fn conflicts_fail_at_startup_with_both_names() {
    let with = |app: App, path| app.routes(Role::Public, Router::new().route(path, get("")));
    let job = async |_| hearth::Result::<()>::Ok(());
    for (app, names) in [
        (with(empty_app(), "/v1/kv/{id}"), ["/v1/kv/{id}", "Hearth's /v1/kv/{*key}"]),
        (with(empty_app(), "/metrics"), ["route /metrics", "Hearth's /metrics"]),
        (with(empty_app(), "/v1/kv/special"), ["/v1/kv/special", "Hearth's /v1/kv/{*key}"]),
        (with(with(empty_app(), "/a/{x}"), "/a/{y}"), ["/a/{x}", "/a/{y}"]),
        (empty_app().singleton("a", job).singleton("a", job), ["two singletons", "test/a"]),
        (empty_app().setup(|_, (), _| Err("no luck".into())), ["no luck", ""]),
    ] {
        let error = start_error(app, &[]).await;
        assert!(names.iter().all(|name| error.contains(name)), "{error}");
    }
}

#[derive(clap::Args)]
struct Mail {
    #[arg(long)]
    password: String,
    #[arg(long, default_value_t = 25)]
    port: u16,
}

impl Settings for Mail {
    const SECRETS: &[&str] = &["password"];

    fn check(&mut self, check: &mut Check<'_>) {
        if self.port == 0 {
            check.reject("port", "must not be 0");
        }
    }
}

#[derive(clap::Args)]
struct Taken {
    #[arg(long)]
    name: String,
}

impl Settings for Taken {}

#[tokio::test]
async fn setup_gets_settings_and_the_registry() {
    let setup = |app: App, mail: Mail, context: Context| {
        context.registry().register(Box::new(IntCounter::new("mails_total", "Mails.")?))?;
        let text = format!("{} {}", mail.password, mail.port);
        let document = r#"{"paths": {"/mail": {"get": {"responses": {}}}}}"#;
        Ok(app.compute(Role::Public, Router::new().route("/mail", get(text))).openapi(document))
    };
    let app = move || empty_app().setup(setup);
    assert_eq!(start_error(app(), &[]).await, "--password <PASSWORD> is required");
    assert_eq!(start_error(app(), &["--password=a", "--port=0"]).await, "--port: must not be 0");
    assert!(
        start_error(empty_app().setup(|app, _: Taken, _| Ok(app)), &[]).await.contains("Rename")
    );

    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "password = 's3cret'").unwrap();
    let cluster = start(1, app, &[&format!("--config={}", file.path().display())]).await;
    let client = client(&cluster, 0);
    assert_eq!(client.get("mail").await.unwrap().text(), "s3cret 25");
    assert_eq!(client.metric("mails_total").await.unwrap(), 0);
    let paths = client.get_json("openapi.json").await.unwrap()["paths"].take();
    assert!(paths["/mail"].is_object() && paths["/v1/txn"].is_object() && paths["/cpu"].is_null());
    let diagnosis = client.get("v1/diagnose").await.unwrap().text();
    assert!(diagnosis.contains(r#"password = \"hidden\""#) && !diagnosis.contains("s3cret"));
}

#[tokio::test]
async fn compute_only_node_refuses_the_routes_with_a_store() {
    let route = |path| Router::new().route(path, get("served"));
    let app = empty_app().compute(Role::Read, route("/a")).routes(Role::Public, route("/b"));
    let node = app.start(["--compute-only", "--http-listen=127.0.0.1:0"]).await.unwrap();
    node.ready().await.unwrap();
    let client = Client::new(node.http_address());
    assert_eq!(client.get("a").await.unwrap().text(), "served");
    assert_eq!(client.get("b").await.unwrap().status, 503);
    assert!(node.store().get(GREETING).await.unwrap_err().detail().contains("compute.only"));
    node.shutdown().await.unwrap();
}

#[tokio::test]
async fn data_survives_restarts_while_old_stores_and_watches_are_kept() {
    let mut cluster =
        Cluster::start_with_flags(3, empty_app, &["--request-timeout=50s"]).await.unwrap();
    let table = Table::<String>::new("");
    let old = cluster.store(0);
    let mut watch = old.watch(&table).await.unwrap();
    old.put(GREETING, "one").once("one").await.unwrap();
    cluster.stop(0).await.unwrap();
    cluster.kill(1);
    cluster.kill(2);
    for node in 0..3 {
        cluster.restart(node).await.unwrap();
    }
    assert_eq!(old.get(GREETING).await.unwrap_err().code(), Code::NoLeader);
    assert_eq!(within_timeout(watch.next()).await.unwrap().unwrap_err().code(), Code::NoLeader);
    assert!(watch.next().await.is_none());

    // A watch continues across an election.
    let leader = cluster.leader().await.unwrap();
    let survivor = cluster.store((leader + 1) % 3);
    let mut watch = survivor.watch(&table).await.unwrap();
    cluster.kill(leader);
    assert_eq!(survivor.get(GREETING).await.unwrap().unwrap().value, "one");
    survivor.put(GREETING, "two").once("two").await.unwrap();
    assert!(
        matches!(within_timeout(watch.next()).await, Some(Ok(Event::Put(it))) if it.value == "two")
    );
}

#[tokio::test]
async fn ready_reports_a_store_that_cannot_be_opened() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let data_dir = format!("--data-dir={}", file.path().display());
    let flags = [&*data_dir, "--http-listen=127.0.0.1:0", "--peer-listen=127.0.0.1:0"];
    let node = empty_app().start(flags).await.unwrap();
    let error = within_timeout(node.ready()).await.unwrap_err().to_string();
    assert!(error.contains(&file.path().display().to_string()), "{error}");
}
