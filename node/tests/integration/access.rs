//! Authorization tests against a real node: every route with every kind of credential.

use std::collections::BTreeSet;
use std::io::Write;

use hearthdb_testkit::address::free_address;
use hearthdb_testkit::http::raw;
use regex::Regex;

use crate::fixture::wait_until;
use crate::test_node::{
    TestNode, assert_response, assert_status, bearer, block_on, token, token_entry,
};

/// Roles in order of increasing privilege. A route without a role is public.
const ROLES: [&str; 3] = ["read", "write", "admin"];

const READ: Option<usize> = Some(0);
const WRITE: Option<usize> = Some(1);
const ADMIN: Option<usize> = Some(2);

/// The expected access rule for each route: request with its path parameter in braces, body,
/// required role, and the status for an authorized caller. The names of all keys, age lists, locks
/// and elections start with `app/`. No request affects the response to another.
const ROUTE_RULES: &[(&str, &str, Option<usize>, u16)] = &[
    ("GET /", "", None, 200),
    ("GET /console/{main.js}", "", None, 200),
    ("GET /docs", "", None, 200),
    ("GET /openapi.json", "", None, 200),
    ("GET /livez", "", None, 200),
    ("GET /readyz", "", None, 200),
    ("GET /leader", "", None, 200),
    ("GET /metrics", "", READ, 200),
    ("GET /cpu", "", READ, 200),
    ("GET /local_program", "", WRITE, 200),
    ("POST /local_program", "", WRITE, 200),
    ("PUT /age", r#"{"name":"app/a","age":1}"#, WRITE, 200),
    ("GET /age?prefix=app/", "", READ, 200),
    ("GET /ages?prefix=app/", "", READ, 200),
    ("GET /age/{app/a}", "", READ, 200),
    ("DELETE /age/{app/none}", "", WRITE, 204),
    ("GET /v1/kv?prefix=app/", "", READ, 200),
    ("DELETE /v1/kv?prefix=app/none", "", WRITE, 200),
    ("GET /v1/kv/{app/k}", "", READ, 200),
    ("PUT /v1/kv/{app/k}", "v", WRITE, 200),
    ("DELETE /v1/kv/{app/none}", "", WRITE, 404),
    ("POST /v1/txn", r#"{"then":[{"op":"get","key":"app/k"}]}"#, WRITE, 200),
    ("POST /v1/batch", r#"{"operations":[{"op":"delete","key":"app/none"}]}"#, WRITE, 200),
    ("GET /v1/history?prefix=app/", "", READ, 200),
    ("GET /v1/history/{app/k}", "", READ, 200),
    ("GET /v1/watch?prefix=app/", "", READ, 200),
    ("GET /v1/changes?prefix=app/", "", READ, 200),
    ("GET /v1/changes/summary?prefix=app/", "", READ, 200),
    ("POST /v1/compact", "{}", ADMIN, 400),
    ("PUT /v1/compact/hold", "", ADMIN, 200),
    ("DELETE /v1/compact/hold", "", ADMIN, 200),
    ("GET /v1/tables", "", READ, 200),
    ("GET /v1/tables/{app/}", "", READ, 404),
    ("POST /v1/tables/{app/}", r#"{"rows":[]}"#, READ, 404),
    ("GET /v1/indexes", "", READ, 200),
    ("POST /v1/indexes/{app/:by:a}", "{}", READ, 503),
    ("PUT /v1/indexes/{invalid}", "", ADMIN, 400),
    ("DELETE /v1/indexes/{none:by:a}", "", ADMIN, 404),
    // A session that expired during the test would change the state hash.
    ("POST /v1/sessions?ttl=1h", "", WRITE, 201),
    ("GET /v1/sessions", "", READ, 200),
    ("GET /v1/sessions/{9999999}", "", READ, 404),
    ("DELETE /v1/sessions/{9999999}", "", WRITE, 404),
    ("POST /v1/sessions/{9999999}/keepalive", "", WRITE, 404),
    ("GET /v1/locks?prefix=app/", "", READ, 200),
    ("GET /v1/locks/{app/l}", "", READ, 200),
    ("PUT /v1/locks/{app/l}?session=9999999", "", WRITE, 404),
    ("DELETE /v1/locks/{app/l}?session=9999999", "", WRITE, 412),
    ("GET /v1/elections/{app/l}", "", READ, 404),
    ("PUT /v1/elections/{app/l}?session=9999999", "me", WRITE, 404),
    ("DELETE /v1/elections/{app/l}?session=9999999", "", WRITE, 412),
    ("GET /v1/cluster", "", READ, 200),
    ("GET /v1/cluster/clock", "", WRITE, 200),
    ("POST /v1/cluster/members?dry_run=true", r#"{"name":"n9"}"#, ADMIN, 200),
    ("DELETE /v1/cluster/members/{nobody}", "", ADMIN, 404),
    ("POST /v1/cluster/members/{nobody}/promote", "", ADMIN, 404),
    ("POST /v1/cluster/members/{nobody}/demote", "", ADMIN, 404),
    ("PUT /v1/cluster/members/{nobody}/address", r#"{"peer":"h:1"}"#, ADMIN, 404),
    ("POST /v1/cluster/leader", "{}", ADMIN, 409),
    ("POST /v1/cluster/upgrade", "", ADMIN, 409),
    ("POST /v1/cluster/verify", "", ADMIN, 200),
    ("GET /v1/backup", "", ADMIN, 200),
    ("POST /v1/backup/confirm", "", ADMIN, 204),
    ("GET /v1/logs", "", ADMIN, 200),
    ("GET /v1/diagnose", "", ADMIN, 200),
    ("POST /v1/tokens", "{}", ADMIN, 400),
    ("GET /v1/tokens", "", ADMIN, 200),
    ("DELETE /v1/tokens/{nobody}", "", ADMIN, 404),
];

/// The tokens in the token file: the digit that the secret consists of, name, role and prefix.
const TOKENS: [(char, &str, usize, Option<&str>); 7] = [
    ('1', "reader", 0, None),
    ('2', "writer", 1, None),
    ('3', "admin", 2, None),
    ('4', "inside", 1, Some("app/")),
    ('5', "outside", 1, Some("apple")),
    ('6', "inside-reader", 0, Some("app/")),
    ('7', "expired", 2, None),
];

/// Returns the token with this name.
fn token_of(name: &str) -> String {
    token(TOKENS.iter().find(|token| token.1 == name).unwrap().0)
}

/// Starts a node that accepts all of [`TOKENS`] and trusts the client address in `X-Forwarded-For`.
fn start_node(flags: &[&str]) -> (TestNode, tempfile::NamedTempFile) {
    let mut file = tempfile::NamedTempFile::new().unwrap();
    for (digit, name, role, prefix) in TOKENS {
        let restriction = match prefix {
            Some(prefix) => &format!("prefixes = ['{prefix}']\n"),
            None if name == "expired" => "expires = '2020-01-01T00:00:00Z'\n",
            None => "",
        };
        write!(file, "{}", token_entry(digit, name, ROLES[role], restriction)).unwrap();
    }
    let path = file.path().to_str().unwrap().to_owned();
    let base_flags = [
        "--security-tokens",
        &path,
        "--http-proxies",
        "127.0.0.0/8",
        "--compute-local-program-post",
        "--compute-local-program-path",
        "/bin/sh",
    ];
    (TestNode::start_ready(&[&base_flags[..], flags].concat()), file)
}

/// Sends a request that appears to come from `client` and returns the status line and headers of
/// the response.
fn response_headers(
    node: &TestNode,
    request: &str,
    body: &str,
    token: Option<&str>,
    client: usize,
) -> String {
    let forwarded = format!("x-forwarded-for: 10.0.{}.{}", client / 256, client % 256);
    let credentials = token.map(bearer);
    let headers: Vec<&str> =
        credentials.as_deref().into_iter().chain([forwarded.as_str()]).collect();
    raw::read_until(&mut node.send(raw::format_request(request, &headers, body)), "\r\n\r\n")
        .unwrap()
}

/// Returns the status of a request with `token`.
fn status_as(node: &TestNode, token: &str, request: &str, body: &str) -> u16 {
    status(&response_headers(node, request, body, Some(token), 1))
}

fn status(head: &str) -> u16 {
    raw::parse_status(head).unwrap()
}

/// Returns the state hash and the Raft term. The log index is omitted because the node also appends
/// internal entries.
fn state_fingerprint(node: &TestNode, admin: &str) -> Vec<String> {
    let response = node.request("GET /metrics", &[&bearer(admin)], "");
    let names = ["hearth_store_state_hash", "hearth_raft_term"];
    let samples = response.lines().filter(|line| names.iter().any(|name| line.starts_with(name)));
    let state: Vec<String> = samples.map(str::to_owned).collect();
    assert_eq!(state.len(), 2, "{response}");
    state
}

/// The routes come from the OpenAPI document, which is generated from the route table, so every new
/// route needs a rule here.
#[test]
fn every_route_enforces_its_access_rule() {
    let (node, _file) = start_node(&[]);
    let response = node.get("/openapi.json");
    let document = raw::parse_json_body(&response).unwrap();
    let placeholders = Regex::new(r"\{.*?}|\?.*").unwrap();
    let route = |line: &str| placeholders.replace_all(line, "").into_owned();
    let mut served = BTreeSet::new();
    for (path, item) in document["paths"].as_object().unwrap() {
        let methods = item.as_object().unwrap().keys();
        for method in methods.filter(|method| !["head", "options"].contains(&method.as_str())) {
            served.insert(route(&format!("{} {path}", method.to_uppercase())));
        }
    }
    let covered: BTreeSet<_> = ROUTE_RULES.iter().map(|rule| route(rule.0)).collect();
    assert_eq!(served, covered, "every route needs an access rule in this file");

    let admin = token_of("admin");
    assert_eq!(status_as(&node, &admin, "PUT /v1/kv/app/k", "v"), 201);

    let unknown = token('f');
    let wrong_secret = format!("{}0", &admin[..admin.len() - 1]);
    let invalid_tokens = [unknown.as_str(), &wrong_secret, "hearth_1_2", "admin"];
    let mut client = 0;
    // Consecutive rejected requests share one baseline state, which halves the number of metrics
    // scrapes.
    let mut state_before = None;
    for &(template, body, role, authorized_status) in ROUTE_RULES {
        let request = template.replace(['{', '}'], "");
        let accesses_keys = request.contains("app/") || body.contains("app/");
        let mut check = |principal: &str, token: Option<&str>, expected: u16| {
            client += 1;
            state_before = (expected == 401 || expected == 403)
                .then(|| state_before.take().unwrap_or_else(|| state_fingerprint(&node, &admin)));
            let head = response_headers(&node, &request, body, token, client);
            assert_eq!(status(&head), expected, "{template} as {principal}: {head}");
            assert_eq!(head.contains("\r\nwww-authenticate: Bearer"), expected == 401, "{head}");
            if let Some(state_before) = &state_before {
                assert_eq!(
                    state_fingerprint(&node, &admin),
                    *state_before,
                    "{template} as {principal} was rejected but changed the state"
                );
            }
        };
        let unauthenticated_status = role.map_or(authorized_status, |_| 401);
        check("anonymous", None, unauthenticated_status);
        for token in invalid_tokens {
            check(token, Some(token), unauthenticated_status);
        }
        for (digit, name, token_role, prefix) in TOKENS {
            let is_in_scope = !accesses_keys || prefix.is_none_or(|prefix| prefix == "app/");
            let expected = match role {
                Some(_) if name == "expired" => 401,
                Some(role) if token_role < role || !is_in_scope => 403,
                _ => authorized_status,
            };
            check(name, Some(&token(digit)), expected);
        }
    }
}

fn create_token(node: &TestNode, body: &str) -> String {
    let admin = token_of("admin");
    let response =
        node.request("POST /v1/tokens", &[&format!("authorization: bearer {admin}")], body);
    assert_status(&response, 201);
    let body = raw::parse_json_body(&response).unwrap();
    body["token"].as_str().unwrap().to_owned()
}

#[test]
fn session_details_do_not_reveal_keys_outside_the_prefix() {
    let (node, _file) = start_node(&[]);
    let send = |name: &str, request: &str| node.request(request, &[&bearer(&token_of(name))], "");
    let opened = raw::parse_json_body(&send("inside", "POST /v1/sessions?ttl=1h")).unwrap();
    let id = &opened["session"];
    for (key, status) in [("app/k", 200), ("hidden-name", 403)] {
        assert_status(&send("admin", &format!("PUT /v1/kv/{key}?session={id}")), 201);
        let details = send("inside", &format!("GET /v1/sessions/{id}?details=true"));
        assert_status(&details, status);
        assert_eq!(details.contains(key), status == 200, "{details}");
    }
}

/// Requests that are in flight when their token is revoked are not applied. A token also cannot
/// probe locks outside its prefix.
#[test]
fn revocation_aborts_in_flight_requests() {
    let (node, _file) = start_node(&[]);
    let admin = token_of("admin");
    let send = |token: &str, request: &str| node.request(request, &[&bearer(token)], "");
    let open_session = |token: &str| {
        let opened = send(token, "POST /v1/sessions?ttl=1m");
        let body = raw::parse_json_body(&opened).unwrap();
        body["session"].as_u64().unwrap()
    };
    let holder = open_session(&admin);
    assert_status(&send(&admin, &format!("PUT /v1/locks/jobs?session={holder}")), 200);
    let fenced = node.request(
        "DELETE /v1/kv/app/k",
        &[&bearer(&token_of("inside")), "if-fence: jobs/1"],
        "",
    );
    assert_status(&fenced, 403);

    let token = create_token(&node, r#"{"name":"ci","role":"write"}"#);
    let waiting_session = open_session(&token);
    let put =
        raw::format_request("PUT /v1/kv/late", &[&bearer(&token), "expect: 100-continue"], "vv");
    let mut slow_writer = node.send(put.strip_suffix("vv").unwrap());
    raw::read_until(&mut slow_writer, "100 Continue\r\n\r\n").unwrap();
    write!(slow_writer, "v").unwrap();
    let acquire = format!("PUT /v1/locks/jobs?session={waiting_session}&wait=1m");
    let mut waiter = node.send(raw::format_request(&acquire, &[&bearer(&token)], ""));
    let is_queued = || {
        send(&admin, "GET /v1/locks/jobs")
            .contains(&format!(r#""waiting":[{{"session":{waiting_session},"#))
    };
    node.wait_until("the session waits for the lock", is_queued);
    assert_eq!(status(&send(&admin, "DELETE /v1/tokens/ci")), 204);
    write!(slow_writer, "v").unwrap();
    let response = raw::read_to_end(&mut slow_writer).unwrap();
    assert!(
        response.contains("HTTP/1.1 401") && response.contains("www-authenticate: "),
        "{response}"
    );
    assert_eq!(status(&send(&admin, "GET /v1/kv/late")), 404);
    assert_eq!(status(&send(&admin, &format!("DELETE /v1/locks/jobs?session={holder}"))), 204);
    assert_status(&raw::read_to_end(&mut waiter).unwrap(), 401);
    let lock = send(&admin, "GET /v1/locks/jobs");
    assert!(lock.contains(r#""holders":[]"#), "{lock}");
}

#[test]
fn revocation_rejects_token_and_closes_its_watches() {
    let (node, _file) = start_node(&["--watch-heartbeat-interval", "50ms"]);
    let admin = token_of("admin");
    let token = create_token(&node, r#"{"name":"ci","role":"write"}"#);
    assert_eq!(status_as(&node, &token, "PUT /v1/kv/k", "v"), 201);
    assert_eq!(status_as(&node, &token, "GET /v1/logs", ""), 403);

    // Lists and watches omit the internal keys that store tokens.
    let mut watch = node.send(raw::format_request("GET /v1/watch", &[&bearer(&token)], ""));
    raw::read_until(&mut watch, ": watching\n").unwrap();
    create_token(&node, r#"{"name":"short","role":"read","ttl":"1ms"}"#);
    let listed = node.request("GET /v1/kv", &[&bearer(&token)], "");
    assert!(listed.contains(r#""key":"k""#) && !listed.contains("hearth/"), "{listed}");

    // A revoked token is rejected immediately, and its watches are closed.
    assert_eq!(status_as(&node, &admin, "DELETE /v1/tokens/ci", ""), 204);
    assert_eq!(status_as(&node, &token, "GET /v1/kv/k", ""), 401);
    let received = raw::read_to_end(&mut watch).unwrap();
    assert!(!received.contains("event: "), "{received}");
    node.await_log("DELETE /v1/tokens/{token}");
    let log = node.log();
    let secret = token.rsplit_once('_').unwrap().1;
    assert!(!log.contains(secret), "{log}");
}

#[test]
fn throttles_only_distinct_invalid_tokens_from_one_client() {
    let (node, _file) = start_node(&[]);
    let wrong = |number: u32| format!("{}{number:02}", &token('f')[..86]);
    let send = |token: &str, client| response_headers(&node, "GET /cpu", "", Some(token), client);
    for attempt in 0..40 {
        assert_status(&send(&wrong(attempt / 2), 7), 401);
    }
    assert_response(&send(&wrong(20), 7), 429, "\r\nretry-after: ");
    assert_status(&send(&wrong(20), 8), 401);
    assert_status(&send(&token_of("reader"), 7), 200);
}

/// With an admin listener, the admin routes are served only on that address.
#[test]
fn admin_routes_are_served_only_on_admin_listener() {
    let admin_address = free_address().unwrap();
    let (node, _file) = start_node(&["--http-admin-listen", &admin_address.to_string()]);
    let admin = token_of("admin");
    for (path, public_status) in
        [("/metrics", 404), ("/v1/tokens", 404), ("/v1/logs", 404), ("/cpu", 200), ("/readyz", 200)]
    {
        assert_eq!(status_as(&node, &admin, &format!("GET {path}"), ""), public_status, "{path}");
        let request = raw::format_request(&format!("GET {path}"), &[&bearer(&admin)], "");
        assert_eq!(status(&raw::exchange(admin_address, request).unwrap()), 200, "{path}");
    }
    assert_eq!(status(&response_headers(&node, "GET /metrics", "", None, 1)), 404);
}

#[test]
fn reloads_token_file() {
    let (node, file) = start_node(&[]);
    let reader = token_of("reader");
    assert_eq!(status_as(&node, &reader, "GET /cpu", ""), 200);
    // Replace the file atomically, because the node may read it at any time.
    let replace = |text: &str| {
        let mut new = tempfile::NamedTempFile::new().unwrap();
        new.write_all(text.as_bytes()).unwrap();
        new.persist(file.path()).unwrap();
    };
    replace("[[token]]\nname = 'half'");
    node.signal(rustix::process::Signal::HUP);
    node.await_log("the previous version stays in use");
    assert_eq!(status_as(&node, &reader, "GET /cpu", ""), 200);

    // During a rotation, the file has an old and a new token of the same name.
    let created = create_token(&node, r#"{"name":"shop","role":"read"}"#);
    replace(&(token_entry('3', "admin", "admin", "") + &token_entry('8', "admin", "admin", "")));
    node.wait_until("the removed token is rejected", || {
        assert_eq!(status_as(&node, &created, "GET /cpu", ""), 200);
        status_as(&node, &reader, "GET /cpu", "") == 401
    });
    for kept in [token('3'), token('8'), created] {
        assert_eq!(status_as(&node, &kept, "GET /cpu", ""), 200);
    }
}

#[test]
fn an_index_is_audited_and_reveals_only_readable_keys() {
    let (node, _file) = start_node(&[]);
    let (admin, reader) = (token_of("admin"), token_of("inside-reader"));
    assert_eq!(status_as(&node, &admin, "PUT /v1/kv/apple", r#"{"a":1.5}"#), 201);
    for name in ["app:by:a", "app/:by:a"] {
        assert_eq!(status_as(&node, &admin, &format!("PUT /v1/indexes/{name}"), ""), 204);
    }
    let query = |body| status_as(&node, &reader, "POST /v1/indexes/app/:by:a", body);
    let get = |line, token| node.request(line, &[&bearer(token)], "");
    block_on(wait_until("the index is ready and audited", async || {
        query("{}") == 200
            && get("GET /v1/logs", &admin)
                .lines()
                .any(|it| it.contains("audit") && it.contains("index app/:by:a"))
    }));
    for line in ["GET /v1/indexes", "GET /v1/tables", "GET /v1/cluster"] {
        assert!(get(line, &admin).contains("app:by:a") && !get(line, &reader).contains("app:by:a"));
    }
    for (body, expected) in [
        (r#"{"if":[{"key":"app/k","exists":true}]}"#, 412),
        (r#"{"if":[{"key":"apple","exists":true}]}"#, 403),
        (
            r#"{"if":[{"unchanged":{"index":"app:by:a","prefix":"app/","revision":1,"count":0}}]}"#,
            403,
        ),
    ] {
        assert_eq!(query(body), expected, "{body}");
    }
}
