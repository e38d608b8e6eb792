//! Logouts beside other requests of the same visitor. Each request names the steps of its handler.

use std::pin::Pin;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::State;
use axum::response::IntoResponse;
use futures_util::{Stream, StreamExt, stream};
use hearth::Transaction;
use tokio::sync::{mpsc, oneshot};

use super::*;

const NEWS: Table<String> = Table::new("news/");
const LOGOUTS: [&str; 5] = ["flush", "load,flush", "delete", "clear", "remove"];

#[derive(Clone)]
struct Site {
    /// Not cloned by the extractor.
    shared: Arc<Store>,
    store: Store,
    /// Receives a handler's permission to continue, which it gets when that is dropped.
    pauses: mpsc::UnboundedSender<oneshot::Sender<()>>,
}

type Lines = Pin<Box<dyn Stream<Item = Result<String>> + Send>>;

async fn news(tx: &Transaction, (): ()) -> Result<u64> {
    tx.list(NEWS).count().await
}

async fn follow(store: Store) -> Result<Lines> {
    let counts = store.live(async |tx| news(tx, ()).await).await?;
    Ok(counts.map_ok(|count| count.value.to_string()).boxed())
}

async fn run(
    State(site): State<Site>,
    extracted: Store,
    Extension(session): Extension<Session>,
    Path(steps): Path<String>,
) -> Result<Response> {
    let mut lines = None;
    for step in steps.split(',') {
        match step {
            "load" => drop(session.get_value("user").await.unwrap()),
            "cycle" => session.cycle_id().await.unwrap(),
            "flush" => session.flush().await.unwrap(),
            "delete" => session.delete().await.unwrap(),
            "clear" => session.clear().await,
            "remove" => drop(session.remove_value("user").await.unwrap()),
            "unset" => drop(session.remove_value("theme").await.unwrap()),
            "save" => drop(session.save().await),
            "expire" => session.set_expiry(Some(Expiry::OnInactivity(Duration::SECOND))),
            "wait" => {
                let (permission, resumed) = oneshot::channel();
                site.pauses.send(permission).unwrap();
                resumed.await.unwrap_err();
            }
            "live" => lines = Some(follow(extracted.clone()).await?),
            "spawned" => lines = Some(tokio::spawn(follow(site.store.clone())).await.unwrap()?),
            "body" => {
                let shared = Arc::clone(&site.shared);
                let late = stream::once(async move { follow(Store::clone(&shared)).await });
                lines = Some(late.try_flatten().boxed());
            }
            "shared" => {
                let counts = site.shared.live_shared(news, ()).await?;
                lines = Some(counts.map_ok(|count| count.value().to_string()).boxed());
            }
            "watch" => {
                let events = site.shared.watch(NEWS).await?.map_ok(|_| "event".to_owned());
                lines = Some(stream::iter([Ok("open".to_owned())]).chain(events).boxed());
            }
            entry => {
                let (name, value) = entry.split_once('=').unwrap();
                session.insert(name, value).await.unwrap();
            }
        }
    }
    let Some(lines) = lines else { return Ok(().into_response()) };
    let lines = lines.map(|line| line.unwrap_or_else(|error| format!("{:?}", error.code())) + "\n");
    Ok(Body::from_stream(lines.map(Ok::<_, Error>)).into_response())
}

struct Test {
    cluster: Cluster,
    pauses: mpsc::UnboundedReceiver<oneshot::Sender<()>>,
}

/// A request whose handler is at its step `wait`.
struct Paused {
    permission: oneshot::Sender<()>,
    reply: JoinHandle<Reply>,
}

impl Paused {
    async fn finish(self) -> Reply {
        drop(self.permission);
        self.reply.await.unwrap()
    }
}

impl Test {
    async fn start() -> Self {
        let (sender, pauses) = mpsc::unbounded_channel();
        let app = move || {
            let pauses = sender.clone();
            App::new("test", "0").setup(async |app, (), node| {
                let sessions = SessionManagerLayer::new(WebSessionStore::new(node.store()));
                let site = Site { shared: node.store().into(), store: node.store(), pauses };
                let router = Router::new().route("/{steps}", get(run)).with_state(site);
                Ok(app.serve(router.layer(sessions)))
            })
        };
        Self { cluster: start(3, app).await, pauses }
    }

    async fn send(&self, steps: &str, cookie: &str) -> Reply {
        send(&self.cluster, 0, &format!("GET /{steps}"), cookie, "").await
    }

    async fn log_in(&self) -> String {
        self.send("user=ann", "").await.cookie.unwrap()
    }

    /// Starts a request on another node.
    async fn pause(&mut self, steps: &str, cookie: &str) -> Paused {
        let reply = spawn_request(&self.cluster, 1, &format!("GET /{steps}"), cookie, "");
        let permission = timeout(TIMEOUT, self.pauses.recv()).await.unwrap().unwrap();
        Paused { permission, reply }
    }

    /// Returns the entries of a session.
    async fn data(&self, cookie: &str) -> Option<Value> {
        let id = cookie.strip_prefix("id=").unwrap().parse().ok();
        let store = self.cluster.store(2);
        let record = store.transact(async |tx| WebSessionStore::require(tx, id).await).await;
        record.ok().map(|record| json!(record.data))
    }

    async fn logins(&self) -> usize {
        let rows = self.cluster.store(2).list(ROWS).await.unwrap();
        rows.iter().filter(|row| row.value["data"].get("user").is_some()).count()
    }

    /// Opens a stream on another node, and reads its first line. Also returns its cookie.
    async fn open(&self, steps: &str, cookie: &str) -> (mpsc::UnboundedReceiver<String>, String) {
        let config = Agent::config_builder().proxy(None).timeout_global(Some(TIMEOUT)).build();
        let url = format!("{}/{steps}", self.cluster.url(1));
        let request = Agent::from(config).get(url).header("cookie", cookie);
        let response = tokio::task::spawn_blocking(|| request.call().unwrap()).await.unwrap();
        let cookie = cookie_of(&response).unwrap_or(cookie.to_owned());
        let (sender, mut receiver) = mpsc::unbounded_channel();
        let lines = BufReader::new(response.into_body().into_reader()).lines();
        std::thread::spawn(move || lines.map_while(Result::ok).try_for_each(|it| sender.send(it)));
        assert_ne!(receiver.recv().await.unwrap(), "Unauthenticated", "{steps}");
        (receiver, cookie)
    }

    async fn publish(&self) {
        self.cluster.store(0).put(NEWS.key(hearth::Id::new().to_string()), "").await.unwrap();
    }

    async fn assert_continues(&self, lines: &mut mpsc::UnboundedReceiver<String>, case: &str) {
        self.publish().await;
        assert_ne!(lines.recv().await.unwrap(), "Unauthenticated", "{case}");
    }
}

async fn assert_ends(mut lines: mpsc::UnboundedReceiver<String>, case: &str) {
    assert_eq!(lines.recv().await.as_deref(), Some("Unauthenticated"), "{case}");
    assert_eq!(lines.recv().await, None, "{case}");
}

#[tokio::test]
async fn no_slow_request_undoes_a_logout() {
    let mut test = Test::start().await;
    let flushes = ["load,flush,theme=light", "load,flush,cycle,theme=light"];
    for logout in LOGOUTS.into_iter().chain(flushes) {
        for steps in [
            "load,wait,theme=dark",
            "load,wait,user=ann-with-more-rights",
            "load,wait,theme=dark,save,size=large",
            "load,wait,cycle",
            "load,wait,cycle,cycle,save,save",
        ] {
            let cookie = test.log_in().await;
            let slow = test.pause(steps, &cookie).await;
            assert_eq!(test.send(logout, &cookie).await.status, 200);
            let reply = slow.finish().await;
            assert_eq!(test.logins().await, 0, "{logout} during {steps}");
            if !matches!(logout, "clear" | "remove") {
                assert_eq!((reply.status, reply.cookie), (500, None), "{logout} during {steps}");
            }
        }
    }
}

#[tokio::test]
async fn a_logout_between_cycle_id_and_the_response_holds() {
    let mut test = Test::start().await;
    for logout in LOGOUTS {
        let logins = test.logins().await;
        let cookie = test.log_in().await;
        let slow = test.pause("cycle,wait", &cookie).await;
        let status = test.send(logout, &cookie).await.status;
        let reply = slow.finish().await;
        // `clear` has no session to save, and so reports that it has failed.
        let expected = if logout == "clear" { (500, 200, 1) } else { (200, 500, 0) };
        assert_eq!((status, reply.status, test.logins().await - logins), expected, "{logout}");
    }
}

#[tokio::test]
async fn one_of_two_concurrent_cycles_succeeds() {
    let mut test = Test::start().await;
    for (first, second, statuses) in [
        ("load,wait,cycle", "load,wait,cycle", [200, 500]),
        ("cycle,wait", "load,wait,cycle", [200, 500]),
        ("load,wait,cycle", "cycle,wait", [500, 200]),
    ] {
        let cookie = test.log_in().await;
        let (first, second) = if first.starts_with("load") {
            (test.pause(first, &cookie).await, test.pause(second, &cookie).await)
        } else {
            let second = test.pause(second, &cookie).await;
            (test.pause(first, &cookie).await, second)
        };
        let replies = [first.finish().await, second.finish().await];
        assert_eq!(replies.each_ref().map(|reply| reply.status), statuses);
        let new = replies.into_iter().find_map(|reply| reply.cookie).unwrap();
        assert_eq!(test.data(&new).await, Some(json!({"user": "ann"})));
        assert_eq!(test.data(&cookie).await, None);
    }
}

#[tokio::test]
async fn a_session_after_flush_has_a_new_id() {
    let test = Test::start().await;
    for cookie in [test.log_in().await, format!("id={}", Id(7))] {
        let new = test.send("flush,user=bob", &cookie).await.cookie.unwrap();
        assert_eq!(test.data(&new).await, Some(json!({"user": "bob"})));
        assert_eq!(test.data(&cookie).await, None);
    }
}

#[tokio::test]
async fn a_save_changes_only_the_entries_of_its_request() {
    let mut test = Test::start().await;
    for (steps, expected) in [
        ("load,wait,theme=dark", json!({"user": "ann", "size": "large", "theme": "dark"})),
        ("load,wait,theme=dark,cycle", json!({"user": "ann", "size": "large", "theme": "dark"})),
        ("load,wait,theme=dark,save,unset", json!({"user": "ann", "size": "large"})),
        ("load,wait,remove,save,user=bob", json!({"user": "bob", "size": "large"})),
    ] {
        let cookie = test.log_in().await;
        let slow = test.pause(steps, &cookie).await;
        test.send("size=large", &cookie).await;
        let cookie = slow.finish().await.cookie.unwrap();
        assert_eq!(test.data(&cookie).await, Some(expected), "{steps}");
    }
}

#[tokio::test]
async fn a_logout_ends_the_streams_of_its_session_only() {
    let test = Test::start().await;
    for kind in ["live", "shared", "watch", "spawned", "body"] {
        let steps = &format!("load,{kind}");
        for logout in LOGOUTS.into_iter().chain(["cycle"]) {
            let case = &format!("{logout} during {kind}");
            let (mut lines, cookie) = test.open(steps, &test.log_in().await).await;
            let (mut other, other_cookie) = test.open(steps, &test.log_in().await).await;
            test.send("theme=dark", &cookie).await;
            test.assert_continues(&mut lines, case).await;
            other.recv().await.unwrap();

            test.send(logout, &cookie).await;
            test.assert_continues(&mut other, case).await;
            assert_ends(lines, case).await;
            // This one ends without a further change.
            test.send(logout, &other_cookie).await;
            assert_ends(other, case).await;
        }
    }
}

#[tokio::test]
async fn a_stream_follows_the_changes_of_its_own_request() {
    let test = Test::start().await;
    for steps in ["cycle,live", "live,cycle", "load,live,flush,user=bob", "live,unset"] {
        let cookie = test.send("user=ann,theme=dark", "").await.cookie.unwrap();
        let (mut lines, cookie) = test.open(steps, &cookie).await;
        test.assert_continues(&mut lines, steps).await;
        test.send("flush", &cookie).await;
        assert_ends(lines, steps).await;
    }
    let (lines, cookie) = test.open("user=ann,live", "").await;
    test.send("remove", &cookie).await;
    assert_ends(lines, "a new session").await;

    let reply = test.send("load,live,flush", &test.log_in().await).await;
    assert_eq!(reply.text, "Unauthenticated\n");
}

#[tokio::test]
async fn a_stream_ends_when_its_session_expires_or_has_ended_before_it() {
    let mut test = Test::start().await;
    let (lines, cookie) = test.open("load,live", &test.log_in().await).await;
    test.send("expire", &cookie).await;
    assert_ends(lines, "expiry").await;

    let cookie = test.log_in().await;
    let slow = test.pause("load,wait,live", &cookie).await;
    test.send("flush", &cookie).await;
    assert_eq!(slow.finish().await.text, "Unauthenticated\n");
}
