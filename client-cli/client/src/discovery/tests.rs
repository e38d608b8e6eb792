use std::sync::Arc;
use std::time::Duration;

use hyper::header::HeaderValue;
use serde_json::json;
use tokio::time::{sleep, timeout};

use super::{DISCOVERED_MAX, Refresher, usable_endpoint};
use crate::client::{Call, Client};
use crate::connection::ConnectionPool;
use crate::endpoint::Endpoint;
use crate::endpoint_set::EndpointSet;
use crate::mock_server::{MockServer, Reply, closed_endpoint, cluster_status};
use crate::options::{Options, Token};
use crate::retry::RequestKind;

const OURS: HeaderValue = HeaderValue::from_static("ours");

fn reply(status: u16, cluster_id: &str, body: &str) -> Reply {
    let headers = vec![format!("Hearth-Cluster-Id: {cluster_id}")];
    Reply::Response(status, headers, body.into())
}

fn ok(cluster_id: &str) -> Reply {
    reply(200, cluster_id, "ok")
}

/// Returns a cluster status. Members are numbered by position, and one without an address is down.
fn status(leader: Option<&str>, members: &[Option<&Endpoint>]) -> Reply {
    let members: Vec<_> = members.iter().map(|http| json!({"http": http})).collect();
    let body = cluster_status(json!({"cluster_id": "ours", "leader": leader, "members": members}));
    reply(200, "ours", &body.to_string())
}

fn members(members: &[Option<&Endpoint>]) -> Reply {
    status(Some("n"), members)
}

fn options(discovery_interval: Option<Duration>) -> Options {
    Options {
        connect_timeout: Duration::from_secs(30),
        token: Some(Token::new("secret")),
        discovery_interval,
        ..Options::default()
    }
}

fn refresher(configured: &[&Endpoint]) -> Refresher {
    let pool = |endpoint: &&Endpoint| Arc::new(ConnectionPool::new((*endpoint).clone(), None));
    let endpoints = EndpointSet::new(configured.iter().map(pool).collect());
    Refresher::new(Arc::new(endpoints), options(None))
}

/// Refreshes, and asserts the endpoints in the order in which a call would try them.
async fn assert_refresh(refresher: &mut Refresher, expected: &[&Endpoint]) {
    assert!(refresher.refresh(&OURS).await.is_ok());
    let rotation = refresher.endpoints.rotation();
    let actual: Vec<_> = rotation.iter().map(|pool| &pool.endpoint).collect();
    assert_eq!(actual, expected);
}

fn has_token(server: &MockServer) -> bool {
    let requests = server.requests().into_iter();
    let mut headers = requests.flat_map(|request| request.headers);
    headers.any(|header| header.contains("secret"))
}

async fn wait_until(condition: impl Fn() -> bool) {
    let poll = async {
        while !condition() {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(Duration::from_secs(60), poll).await.unwrap();
}

#[test]
fn advertised_addresses_keep_the_security_of_the_configured_ones() {
    for (configured, has_token, advertised, expected) in [
        ("http://a:1", true, "b:1", Some("b:1")),
        ("http://a:1", true, "a:1", None),
        ("http://localhost:1", true, "b:1", None),
        ("https://a:1", true, "b:1", Some("https://b:1")),
        ("a:1 https://c:1", true, "b:1", Some("https://b:1")),
        ("https://a:1", true, "http://b:1", None),
        ("localhost:1", true, "b:1", None),
        ("localhost:1", false, "b:1", Some("b:1")),
        ("https://localhost:1", true, "b:1", Some("https://b:1")),
        ("localhost:1", true, "[::1]:2", Some("[::1]:2")),
        ("a:1", false, "127.0.0.1:1", None),
        ("a:1", false, "0.0.0.0:1", None),
        ("localhost:1", false, "[::]:1", None),
        ("a:1", false, "", None),
    ] {
        let endpoints = configured.split(' ').map(|text| text.parse().unwrap());
        let endpoints: Vec<Endpoint> = endpoints.collect();
        let found = usable_endpoint(advertised, &endpoints.iter().collect::<Vec<_>>(), has_token);
        let found = found.map(|endpoint| endpoint.to_string());
        assert_eq!(found.as_deref(), expected, "{advertised} from {configured}");
    }
}

#[tokio::test]
async fn follows_members_that_join_fail_move_and_leave() {
    let first = MockServer::start(vec![ok("ours")]).await.endpoint;
    let moved = MockServer::start(vec![ok("ours")]).await.endpoint;
    let seed = MockServer::start(vec![
        members(&[Some(&first)]),
        members(&[None]),
        members(&[Some(&moved)]),
        // A node without a leader may be partitioned or removed.
        status(None, &[]),
        members(&[]),
    ]);
    let seed = seed.await.endpoint;
    let refresher = &mut refresher(&[&seed]);
    assert_refresh(refresher, &[&seed, &first]).await;
    assert_refresh(refresher, &[&seed, &first]).await;
    assert_refresh(refresher, &[&seed, &moved]).await;
    assert_refresh(refresher, &[&seed, &moved]).await;
    assert_refresh(refresher, &[&seed]).await;
}

#[tokio::test]
async fn ignores_unreachable_and_foreign_addresses() {
    let closed = closed_endpoint().await;
    let foreign = MockServer::start(vec![ok("theirs")]).await;
    let seed = MockServer::start(vec![members(&[Some(&closed), Some(&foreign.endpoint)])]).await;
    assert_refresh(&mut refresher(&[&seed.endpoint]), &[&seed.endpoint]).await;
    assert_eq!(foreign.request_lines(), ["GET /livez"]);
    assert!(has_token(&seed) && !has_token(&foreign));
}

#[tokio::test]
async fn sends_nothing_to_discovered_address_that_another_cluster_reuses() {
    let reused = MockServer::start(vec![ok("ours"), ok("theirs")]).await;
    let seed = MockServer::start(vec![members(&[Some(&reused.endpoint)])]).await;
    let refresher = &mut refresher(&[&seed.endpoint]);
    assert_refresh(refresher, &[&seed.endpoint, &reused.endpoint]).await;
    let pool = &refresher.discovered[0].1;
    assert!(refresher.get(pool, "/v1/kv").await.is_none());
    assert_eq!(reused.request_lines(), ["GET /livez"; 2]);
    assert!(!has_token(&reused));
}

#[tokio::test]
async fn avoids_configured_address_while_another_cluster_uses_it() {
    let reused = MockServer::start(vec![ok("theirs"), members(&[])]).await;
    let other = MockServer::start(vec![members(&[])]).await;
    let refresher = &mut refresher(&[&reused.endpoint, &other.endpoint]);
    assert_refresh(refresher, &[&other.endpoint]).await;
    assert_refresh(refresher, &[&other.endpoint, &reused.endpoint]).await;
}

#[tokio::test]
async fn adopts_another_cluster_only_when_no_member_responds() {
    // The member responds to two probes and one refresh, in which it knows no leader.
    let member = MockServer::start(vec![ok("ours"), ok("ours"), status(None, &[])]).await;
    let mut replies = vec![members(&[Some(&member.endpoint)]), Reply::Close];
    replies.extend(vec![ok("theirs"); 10]);
    let seed = MockServer::start(replies).await;
    let both = [&seed.endpoint, &member.endpoint];
    let refresher = &mut refresher(&[&seed.endpoint]);
    assert_refresh(refresher, &both).await;

    // Another cluster takes over the configured address.
    let pool = Arc::clone(&refresher.endpoints.configured()[0]);
    assert!(refresher.get(&pool, "/closes").await.is_none());
    assert!(refresher.get(&pool, "/v1/kv").await.is_none());
    assert_refresh(refresher, &both).await;
    assert_eq!(seed.request_lines()[2..], ["GET /livez"; 2]);

    assert_refresh(refresher, &[&seed.endpoint]).await;
    assert_eq!(refresher.endpoints.cluster_id().unwrap(), "theirs");
    assert!(refresher.get(&pool, "/v1/kv").await.is_some());
}

#[tokio::test]
async fn does_not_verify_the_only_endpoint() {
    let seed = MockServer::start(vec![members(&[]), Reply::Close, ok("theirs")]).await;
    let refresher = &mut refresher(&[&seed.endpoint]);
    assert_refresh(refresher, &[&seed.endpoint]).await;
    let pool = &refresher.endpoints.configured()[0];
    assert!(refresher.get(pool, "/closes").await.is_none());
    assert!(refresher.get(pool, "/v1/kv").await.is_some());
    assert_eq!(seed.request_lines()[2..], ["GET /v1/kv"]);
}

#[tokio::test]
async fn returns_to_configured_endpoint_once_it_is_ready() {
    let member = MockServer::start(vec![ok("ours")]).await.endpoint;
    let list = || members(&[Some(&member)]);
    let not_ready = reply(503, "ours", "");
    let seed = MockServer::start(vec![list(), list(), not_ready, list(), ok("ours")]);
    let seed = seed.await.endpoint;
    let refresher = &mut refresher(&[&seed]);
    assert_refresh(refresher, &[&seed, &member]).await;
    refresher.endpoints.prefer(&member);
    assert_refresh(refresher, &[&member, &seed]).await;
    assert_refresh(refresher, &[&seed, &member]).await;
}

#[tokio::test]
async fn limits_the_number_of_members() {
    let member = MockServer::start(vec![ok("ours"); 100]).await;
    let seed = MockServer::start(vec![members(&[Some(&member.endpoint); 100])]).await;
    let mut refresher = refresher(&[&seed.endpoint]);
    assert!(refresher.refresh(&OURS).await.is_ok());
    assert_eq!(refresher.discovered.len(), DISCOVERED_MAX);
}

#[tokio::test]
async fn reports_that_the_token_may_not_list_members() {
    for status in [401, 403] {
        let seed = MockServer::start(vec![reply(status, "ours", "")]).await;
        let result = refresher(&[&seed.endpoint]).refresh(&OURS).await;
        assert!(result.is_err(), "{status}");
    }
}

#[tokio::test]
async fn runs_only_if_enabled_and_ends_with_the_client() {
    let member = MockServer::start(vec![ok("ours")]).await;
    let mut clients = Vec::new();
    for interval in [None, Some(Duration::from_millis(1))] {
        // A rejection starts discovery too: a program may only ever poll a missing key.
        let missing = reply(404, "ours", "");
        let seed = MockServer::start(vec![missing, members(&[Some(&member.endpoint)])]).await;
        let client = Client::new(vec![seed.endpoint.clone()], options(interval)).unwrap();
        let result = client.call(Call::get(RequestKind::Read, "/")).await;
        assert!(result.is_err());
        clients.push((client, seed));
    }
    wait_until(|| clients[1].0.known_endpoints().len() == 2).await;
    assert_eq!(clients[0].1.request_lines(), ["GET /"]);
    assert_eq!(clients[1].0.endpoints().len(), 1);

    let endpoints = Arc::downgrade(clients[1].0.endpoint_set());
    drop(clients);
    wait_until(|| endpoints.strong_count() == 0).await;
}
