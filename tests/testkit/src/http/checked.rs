//! The requests of tests that expect no transport error. These methods panic instead.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::io::Write;
use std::net::TcpStream;
use std::time::Duration;

use anyhow::ensure;
use serde_json::{Value, json};
use tokio::task::JoinHandle;

use super::{Client, Outcome, Reply, raw};
use crate::cluster::READY_TIMEOUT;
use crate::events::EventStream;
use crate::wait;

impl Client {
    /// Creates a token, and returns a client that uses it.
    pub async fn create_token(&self, token: Value) -> Self {
        let created = self.send_ok("POST /v1/tokens", token).await;
        self.with_token(created["token"].as_str())
    }

    /// Creates a token with write access to the prefix `name/`, and returns a client that uses it.
    pub async fn create_tenant(&self, name: &str) -> Self {
        self.create_token(
            json!({ "name": name, "role": "write", "prefixes": [format!("{name}/")] }),
        )
        .await
    }

    /// Sends a request and returns the response.
    pub async fn send(&self, line: &str, headers: &[(&str, &str)], body: impl ToString) -> Reply {
        self.request(line, headers, body.to_string()).await.unwrap()
    }

    /// Sends a request that must succeed, and returns its JSON body or null.
    pub async fn send_ok(&self, line: &str, body: impl ToString) -> Value {
        let reply = self.request_ok(line, body.to_string()).await.unwrap();
        if reply.body.is_empty() { Value::Null } else { reply.json().unwrap() }
    }

    /// Sends a request in the background.
    pub fn spawn(&self, line: &str, body: &str) -> JoinHandle<Reply> {
        let (api, line, body) = (self.clone(), line.to_owned(), body.to_owned());
        tokio::spawn(async move { api.send(&line, &[], body).await })
    }

    /// Sends a request and leaves the response unread.
    pub fn send_unread(&self, line: &str) -> TcpStream {
        raw::send(self.address, raw::format_request(line, &[&self.authorization()], "")).unwrap()
    }

    /// Sends the headers and waits until the handler requests the body. The returned function sends
    /// the body.
    pub fn withhold_body(&self, line: &str, body: String) -> impl FnOnce() -> TcpStream + use<> {
        let request =
            raw::format_request(line, &[&self.authorization(), "expect: 100-continue"], &body);
        let mut stream = raw::send(self.address, request.strip_suffix(&body).unwrap()).unwrap();
        let response = raw::read_until(&mut stream, "\r\n\r\n").unwrap();
        assert_eq!(raw::parse_status(&response).unwrap(), 100, "{response}");
        move || {
            stream.write_all(body.as_bytes()).unwrap();
            stream
        }
    }

    fn authorization(&self) -> String {
        format!("authorization: Bearer {}", self.token().unwrap())
    }

    /// Writes `count` values of one million bytes each.
    pub async fn put_megabytes(&self, prefix: &str, count: usize) {
        for i in 0..count {
            self.send_ok(&format!("PUT /v1/kv/{prefix}{i}"), "x".repeat(1_000_000)).await;
        }
    }

    /// Opens a session that outlives the test.
    pub async fn open_session(&self) -> u64 {
        self.send_ok("POST /v1/sessions?ttl=1h", "").await["session"].as_u64().unwrap()
    }

    /// Acquires `lock` with a new session, and returns that session.
    pub async fn acquire_lock(&self, lock: &str) -> u64 {
        let session = self.open_session().await;
        self.send_ok(&format!("PUT /v1/locks/{lock}?session={session}"), "").await;
        session
    }

    /// Requests `lock` in the background with a new session. Returns the session ID and the request
    /// task once the session is queued or the request has finished.
    pub async fn spawn_lock_wait(&self, lock: &str, wait: Duration) -> (u64, JoinHandle<Reply>) {
        let session = self.open_session().await;
        let request = self
            .spawn(&format!("PUT /v1/locks/{lock}?session={session}&wait={}s", wait.as_secs()), "");
        let queued = wait::until(READY_TIMEOUT, "the session is queued", async || {
            let lock = self.send_ok(&format!("GET /v1/locks/{lock}"), "").await;
            let is_queued =
                lock["waiting"].as_array().unwrap().iter().any(|entry| entry["session"] == session);
            ensure!(is_queued || request.is_finished(), "{lock}");
            Ok(())
        });
        queued.await.unwrap();
        (session, request)
    }

    /// Returns the session that holds `lock`.
    pub async fn lock_holder(&self, lock: &str) -> Option<u64> {
        self.send_ok(&format!("GET /v1/locks/{lock}"), "").await["holders"][0]["session"].as_u64()
    }

    /// Opens the stream of an election that has a leader, and consumes the initial event.
    pub async fn observe_election(&self, election: &str) -> EventStream {
        let path = format!("v1/elections/{election}?watch=true");
        let mut events = self.open_event_stream(&path, &[]).await.unwrap();
        let first = tokio::time::timeout(READY_TIMEOUT, events.next_event()).await;
        assert_eq!(first.unwrap().unwrap().unwrap().kind, "leader");
        events
    }

    /// Sends a request without a body, and returns the status of the response.
    pub async fn status(&self, line: &str) -> u16 {
        self.send(line, &[], "").await.status
    }

    /// Releases `lock`, which `session` holds.
    pub async fn release_lock(&self, lock: &str, session: u64) {
        self.send_ok(&format!("DELETE /v1/locks/{lock}?session={session}"), "").await;
    }

    /// Waits until the value of an integer metric satisfies `condition`.
    pub async fn wait_metric(&self, name: &str, condition: impl Fn(u64) -> bool) {
        let reached = wait::until(READY_TIMEOUT, name, async || {
            let value = self.metric(name).await?;
            ensure!(condition(value), "the value is {value}");
            Ok(())
        });
        reached.await.unwrap();
    }

    /// Sets the value of a key, and expects an acknowledgement.
    pub async fn assert_put(&self, key: &str, value: &str) {
        assert_eq!(self.put_key(key, value).await, Outcome::Acknowledged, "{key}");
    }

    /// Expects a linearizable read of `key` to return `value`.
    pub async fn assert_value(&self, key: &str, value: &str) {
        let found = self.get_key(key).await.unwrap();
        assert!(found.as_deref() == Some(value), "{key}: {:.200}", format!("{found:?}"));
    }
}
