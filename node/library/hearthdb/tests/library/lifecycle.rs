//! Starting and stopping nodes, and the settings of an application.

use std::assert_matches;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::routing::get;
use futures_util::StreamExt;
use hearth::prometheus::IntCounter;
use hearth::settings::{Check, Settings};
use hearth::testing::Cluster;
use hearth::{App, Code, Context, Event, Key, Store, Table};
use hearthdb_testkit::address::free_address;
use hearthdb_testkit::http::Client;
use tokio::sync::Notify;

use crate::{api, client, config, empty_app, start, wait_until, within_timeout};

const GREETING: Key<String> = Key::new("greeting");

/// Returns the reason why a single node does not start.
async fn start_error(app: App, flags: &[&str]) -> String {
    let directory = tempfile::tempdir().unwrap();
    let data_dir = format!("--data-dir={}/data", directory.path().display());
    let own = [&*data_dir, "--http-listen=127.0.0.1:0", "--peer-listen=127.0.0.1:0", "--no-auth"];
    let error = app.start(config([&own, flags].concat())).await.err().unwrap().to_string();
    assert!(!directory.path().join("data").exists());
    error
}

#[tokio::test]
async fn conflicts_fail_at_startup() {
    let with = |app: App, path| app.serve(Router::new().route(path, get(""))).single_address();
    let nested = Router::new().nest_service("/v1", Router::new());
    let job = async |_| hearth::Result::<()>::Ok(());
    let (queue, work) = (hearth::Queue::new("q"), async |_, ()| hearth::Result::<()>::Ok(()));
    for (app, names) in [
        (with(empty_app(), "/v1/kv/{id}"), ["single_address", "Hearth's /v1/kv/{*key}"]),
        (with(empty_app(), "/metrics"), ["single_address", "Hearth's /metrics"]),
        (with(empty_app(), "/{slug}"), ["single_address", "Hearth's /livez"]),
        (empty_app().serve(nested).single_address(), ["single_address", "Hearth's /v1/kv"]),
        (empty_app().singleton("a", job).singleton("a", job), ["two singletons", "test/a"]),
        (empty_app().worker(queue, 1, work).worker(queue, 2, work), ["two workers", "\"q\""]),
        (empty_app().worker(queue, 0, work), ["concurrency of 0", "1 to 1024"]),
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
    let setup = async |app: App, mail: Mail, context: Context| {
        context.registry().register(Box::new(IntCounter::new("mails_total", "Mails.")?))?;
        let text = format!("{} {}", mail.password, mail.port);
        let document = r#"{"paths": {"/mail": {"get": {"responses": {}}}}}"#;
        Ok(app.serve(Router::new().route("/mail", get(text))).openapi(document))
    };
    let app = move || empty_app().setup(setup);
    assert_eq!(start_error(app(), &[]).await, "password is required. Use Config::set");
    assert_eq!(start_error(app(), &["--password=a", "--port=0"]).await, "port: must not be 0");
    assert!(
        start_error(empty_app().setup(async |app, _: Taken, _| Ok(app)), &[])
            .await
            .contains("Rename")
    );

    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "password = 's3cret'").unwrap();
    let cluster = start(1, app, &[&format!("--config={}", file.path().display())]).await;
    assert_eq!(client(&cluster, 0).get("mail").await.unwrap().text(), "s3cret 25");
    let client = api(&cluster, 0);
    assert_eq!(client.metric("mails_total").await.unwrap(), 0);
    let paths = client.get_json("openapi.json").await.unwrap()["paths"].take();
    assert!(paths["/mail"].is_object() && paths["/v1/txn"].is_object() && paths["/cpu"].is_null());
    let diagnosis = client.get("v1/diagnose").await.unwrap().text();
    assert!(diagnosis.contains(r#"password = \"hidden\""#) && !diagnosis.contains("s3cret"));
}

#[tokio::test]
async fn setup_holds_back_readiness_but_not_consensus() {
    let gate = Arc::new(Notify::new());
    let opened = Arc::clone(&gate);
    let app = move || {
        let opened = Arc::clone(&opened);
        empty_app().setup(async move |app, (), node| {
            let greeting = node.store().get(GREETING).await?.map(|entry| entry.value);
            if greeting.is_some() {
                opened.notified().await;
            }
            Ok(app.serve(Router::new().route("/", get(greeting.unwrap_or_default()))))
        })
    };
    let mut cluster = Cluster::start(2, app).await.unwrap();
    cluster.store(0).put(GREETING, "hello").await.unwrap();
    cluster.kill(0);
    cluster.kill(1);
    cluster.restart(0).await.unwrap();
    // There is no quorum for longer than the request timeout.
    tokio::time::sleep(Duration::from_secs(6)).await;
    let (api, visitor) = (api(&cluster, 0), client(&cluster, 0));
    let observe = async {
        wait_until("a write", async || api.request_ok("PUT /v1/kv/a", "").await.is_ok()).await;
        assert!(api.get("readyz").await.unwrap().text().contains("[-]setup failed"));
        visitor.get("/").await.unwrap_err();
        loop {
            gate.notify_waiters();
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::select! {
        ready = cluster.restart(1) => ready.unwrap(),
        () = observe => {}
    }
    assert_eq!(visitor.get("/").await.unwrap().text(), "hello");
}

#[tokio::test]
async fn writes_of_a_setup_outlast_an_outage_and_apply_once() {
    const COUNT: Key<i64> = Key::new("count");
    let directory = tempfile::tempdir().unwrap();
    let peers = [(); 2].map(|()| free_address().unwrap());
    let start = async |app: App, index: usize| {
        let flags = format!(
            "--name=n{index} --data-dir={}/{index} --peer-listen={} --initial-cluster=n0={},n1={} \
             --http-listen=127.0.0.1:0 --request-timeout=500ms",
            directory.path().display(),
            peers[index],
            peers[0],
            peers[1]
        );
        app.single_address().start(config(flags.split(' '))).await.unwrap()
    };
    let (is_over, outage) = tokio::sync::watch::channel(false);
    let setup = async move |app, (), node: Context| {
        for expected in (1..).take_while(|_| !*outage.borrow()) {
            assert_eq!(node.store().add(COUNT, 1).await?, expected);
        }
        Ok(app)
    };
    let (writer, other) = (start(empty_app().setup(setup), 0).await, start(empty_app(), 1).await);
    wait_until("a write", async || matches!(other.store().get(COUNT).await, Ok(Some(_)))).await;
    other.shutdown().await.unwrap();
    tokio::time::sleep(Duration::from_secs(2)).await;
    is_over.send_replace(true);
    let other = start(empty_app(), 1).await;
    within_timeout(writer.ready()).await.unwrap();
    tokio::try_join!(writer.shutdown(), other.shutdown()).unwrap();
}

#[tokio::test]
async fn shutdown_awaits_hooks_that_use_the_store() {
    let app = || {
        empty_app().on_shutdown(async |_| panic!("a panic that this test expects")).on_shutdown(
            async |store| {
                tokio::time::sleep(Duration::from_millis(1500)).await;
                store.put(GREETING, "goodbye").await?;
                Ok(())
            },
        )
    };
    for nodes in [1, 3] {
        let mut cluster = start(nodes, app, &["--shutdown-timeout=50s"]).await;
        let leader = cluster.leader().await.unwrap();
        cluster.restart(leader).await.unwrap();
        assert_eq!(cluster.store(leader).get(GREETING).await.unwrap().unwrap().value, "goodbye");
    }
}

#[tokio::test]
async fn compute_only_node_refuses_calls_of_the_store() {
    let read = async |store: Store| store.get(GREETING).await.map(drop);
    let app = empty_app().serve(Router::new().route("/a", get("served")).route("/b", get(read)));
    let flags = "--compute-only --no-auth --http-listen=127.0.0.1:0 --app-listen=127.0.0.1:0";
    let node = app.start(config(flags.split(' '))).await.unwrap();
    node.ready().await.unwrap();
    let client = Client::new(node.app_address());
    assert_eq!(client.get("a").await.unwrap().text(), "served");
    assert_eq!(client.get("b").await.unwrap().status, 503);
    assert!(node.store().get(GREETING).await.unwrap_err().to_string().contains("compute.only"));
    node.shutdown().await.unwrap();
}

#[tokio::test]
async fn data_survives_restarts_while_old_stores_and_watches_are_kept() {
    let mut cluster =
        Cluster::start_with(3, empty_app, config(["--request-timeout=50s"])).await.unwrap();
    let table = Table::<String>::new("");
    let old = cluster.store(0);
    let mut watch = old.watch(&table).await.unwrap();
    old.put(GREETING, "one").await.unwrap();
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
    survivor.put(GREETING, "two").await.unwrap();
    assert_matches!(within_timeout(watch.next()).await, Some(Ok(Event::Put(it))) if it.value == "two");
}
