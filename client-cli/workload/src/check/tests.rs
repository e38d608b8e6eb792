//! Tests that the checkers detect histories containing a single anomaly.

use hearth_client::mock_server::{MockServer, cluster_reply, rejection, response};

use super::*;

const MS: Duration = Duration::from_millis(1);
const K: Key = Key::Register(1);
const GET: Request = Request::Get(K);

/// Builds an operation that runs from `begin` to `end`, in milliseconds.
fn op(begin: u32, end: u32, request: Request, response: Response) -> Operation {
    Operation { client: 0, api: Api::Http, request, response, begin: begin * MS, end: end * MS }
}

fn put(value: i64) -> Request {
    Request::Put { key: K, value, only_if: None, ttl: None }
}

fn put_if(value: i64, expected: ObservedValue) -> Request {
    Request::Put { key: K, value, only_if: Some(expected), ttl: None }
}

fn applied(revision: u64) -> Response {
    Response::Applied { revision }
}

fn failed(revision: u64, current: Option<u64>) -> Response {
    Response::ConditionFailed { revision, current }
}

fn change(revision: u64, key: Key, value: Option<i64>) -> Change {
    Change { revision, key, value, is_expiry: false, arrived_at: Duration::ZERO }
}

fn written(revision: u64, value: i64) -> Change {
    change(revision, K, Some(value))
}

fn found(revision: u64, value: ObservedValue) -> Response {
    Response::Found { revision, value }
}

/// Returns the results of the revision-based checker and of the search-based checker.
fn run_checkers(operations: &[Operation], changes: &[Change]) -> (Vec<Violation>, search::Outcome) {
    (check_history(operations, changes, &BTreeMap::new()), search::check(operations.iter()))
}

#[test]
fn both_checkers_accept_valid_history() {
    let operations = [
        op(0, 5, put(1), applied(10)),
        // Concurrent with the put, so either order is valid.
        op(0, 5, GET, found(9, None)),
        op(1, 90, put(2), Response::Unknown),
        op(6, 7, GET, found(10, Some((10, 1)))),
        op(8, 9, GET, found(12, Some((12, 2)))),
        op(8, 9, put_if(3, Some((10, 1))), failed(12, Some(12))),
        op(10, 11, put_if(4, Some((12, 2))), applied(14)),
        op(12, 13, Request::Delete(K), applied(15)),
        op(14, 15, Request::Delete(K), failed(15, None)),
        op(14, 15, put(5), Response::Rejected),
        op(16, 17, put_if(6, None), applied(17)),
    ];
    let changes = [(10, Some(1)), (12, Some(2)), (14, Some(4)), (15, None), (17, Some(6))];
    let changes = changes.map(|(revision, value)| change(revision, K, value));
    assert_eq!(run_checkers(&operations, &changes), (vec![], search::Outcome::Linearizable));
}

#[test]
fn both_checkers_detect_stale_read() {
    let operations = [
        op(0, 1, put(1), applied(10)),
        op(2, 3, put(2), applied(11)),
        op(2, 9, GET, found(10, Some((10, 1)))),
        op(4, 5, GET, found(10, Some((10, 1)))),
    ];
    let changes = [written(10, 1), written(11, 2)];
    let (violations, search_outcome) = run_checkers(&operations, &changes);
    assert_eq!(search_outcome, search::Outcome::NotLinearizable);
    assert!(
        violations.len() == 1 && violations[0].description.starts_with("stale"),
        "{violations:?}"
    );
    assert_eq!(violations[0].operations, [1, 3]);
    // The first write is kept because it produced the value that was read.
    assert_eq!(search::minimize(&operations, vec![0, 1, 2, 3]), [0, 1, 3]);
    let rendered = timeline::render_text(&[&operations[3], &operations[1]]);
    assert!(
        rendered
            .lines()
            .next()
            .unwrap()
            .ends_with("put register/00000001 = 2: applied at revision 11"),
        "{rendered}"
    );
}

#[test]
fn reports_each_kind_of_violation() {
    let single_put = |response| vec![op(0, 1, put(1), response)];
    let changes_at = |revisions: &[u64]| {
        revisions.iter().map(|revision| written(*revision, 1)).collect::<Vec<_>>()
    };
    let transfer = Request::Transfer { from: 1, to: 2, client: 3, value: 7 };
    let if_absent = put_if(2, None);
    let expiring = Request::Put { key: K, value: 1, only_if: None, ttl: Some(100 * MS) };
    let expiry =
        |arrived| Change { is_expiry: true, arrived_at: arrived * MS, ..change(11, K, None) };
    for (operations, changes, expected) in [
        (single_put(applied(10)), vec![], "lost"),
        (single_put(applied(10)), changes_at(&[10, 12]), "applied twice: at revisions 10 and 12"),
        (
            single_put(Response::Unknown),
            changes_at(&[10, 12]),
            "applied twice: at revisions 10 and 12",
        ),
        (single_put(Response::Rejected), changes_at(&[10]), "a rejected write was applied"),
        (vec![], changes_at(&[10]), "no client requested"),
        (single_put(applied(10)), vec![written(10, 2)], "should have changed"),
        (single_put(applied(10)), vec![written(10, 1), change(11, K, None)], "no client requested"),
        (single_put(applied(10)), vec![written(10, 1), expiry(999)], "had no TTL"),
        (
            vec![op(5, 6, expiring, applied(10))],
            vec![written(10, 1), expiry(104)],
            "at least 1ms early",
        ),
        (
            vec![op(0, 1, put(1), applied(10)), op(2, 3, if_absent, applied(11))],
            vec![written(10, 1), written(11, 2)],
            "its condition did not hold",
        ),
        (
            vec![op(0, 1, if_absent, failed(10, Some(9)))],
            vec![],
            "rejected with current revision Some(9)",
        ),
        (vec![op(0, 1, GET, found(10, Some((9, 1))))], vec![], "a read returned"),
        (
            vec![op(0, 1, transfer, applied(10))],
            vec![change(10, Key::Counter(1), Some(-1)), change(10, Key::Marker(3), Some(7))],
            "should have changed",
        ),
        (
            vec![op(0, 1, put(1), applied(12)), op(2, 3, put(2), applied(11))],
            vec![written(11, 2), written(12, 1)],
            "a write got revision 11 after revision 12",
        ),
    ] {
        let violations = check_history(&operations, &changes, &BTreeMap::new());
        assert!(
            violations.len() == 1 && violations[0].description.contains(expected),
            "{expected}: {violations:?}"
        );
    }
    let expiring = vec![op(5, 6, expiring, applied(10))];
    let changes = [written(10, 1), expiry(105)];
    assert_eq!(check_history(&expiring, &changes, &BTreeMap::new()), []);
}

#[test]
fn unapplied_write_is_checked_like_a_read() {
    let if_absent = put_if(2, None);
    let first = written(10, 1);
    for (request, response, later_change, expected) in [
        (if_absent, failed(10, Some(10)), None, ""),
        (
            if_absent,
            failed(10, Some(10)),
            Some(written(11, 2)),
            "applied at revision 11 although its condition did not hold",
        ),
        (Request::Delete(K), failed(10, None), None, "a delete found no key"),
        (Request::Delete(K), failed(9, None), None, "stale"),
        // A write that changes data must not share a revision.
        (put(2), applied(10), None, "a write got revision 10 after revision 10"),
    ] {
        let operations = [op(0, 1, put(1), applied(10)), op(2, 3, request, response)];
        let changes: Vec<_> = [first].into_iter().chain(later_change).collect();
        let violations = check_history(&operations, &changes, &BTreeMap::new());
        let last = violations.last().map_or("", |last| &last.description);
        assert!(
            last.starts_with(expected) && last.is_empty() == expected.is_empty(),
            "{expected:?}: {violations:?}"
        );
    }
}

#[tokio::test]
async fn historical_reads_skip_compacted_revisions_and_must_match_the_changes() {
    let first_value = response(200, "1").with_header("ETag: \"10\"");
    let server = MockServer::start(vec![
        rejection(410, "compacted"),
        first_value.clone(),
        first_value.clone(),
        // The key is deleted at this revision.
        first_value,
    ])
    .await;
    let changes = [written(10, 1), change(12, K, None)];
    let reads = historical_reads::sample(&[server.client()], &changes, "p/").await.unwrap();
    let revisions: Vec<_> = reads.iter().map(|read| read.revision).collect();
    assert_eq!(revisions, [10, 11, 12]);
    let violations = historical_reads::check(&reads, &changes);
    assert!(
        violations.len() == 1 && violations[0].description.contains("at past revision 12"),
        "{violations:?}"
    );
}

#[test]
fn detects_age_list_violations() {
    let append = |age, response| op(0, 1, Request::Append { list: 0, age }, response);
    let listed = |revision, ages: &[u8]| {
        op(0, 1, Request::ListAges(0), Response::Listed { revision, ages: ages.into() })
    };
    for (operations, ages, expected) in [
        (
            vec![
                append(1, applied(5)),
                append(2, Response::Unknown),
                listed(5, &[1]),
                listed(9, &[1, 2]),
            ],
            vec![1, 2],
            "",
        ),
        (vec![append(1, applied(5)), append(2, Response::Unknown)], vec![1], ""),
        (vec![append(1, applied(5))], vec![], "lost"),
        (vec![append(1, applied(5))], vec![1, 1], "applied twice"),
        (vec![append(1, Response::Rejected)], vec![1], "rejected age is present"),
        (vec![], vec![1], "never appended"),
        (vec![append(1, applied(6)), append(2, applied(5))], vec![1, 2], "not in revision order"),
        (
            vec![append(1, applied(5)), append(2, applied(6)), listed(6, &[2])],
            vec![1, 2],
            "not a prefix",
        ),
        (
            vec![append(1, applied(5)), append(2, applied(6)), listed(6, &[1])],
            vec![1, 2],
            "does not match the list",
        ),
        (
            vec![append(1, applied(5)), append(2, applied(7)), listed(6, &[1, 2])],
            vec![1, 2],
            "does not match the list",
        ),
    ] {
        // A list is only checked if some operation refers to it.
        let operations = [operations, vec![listed(0, &[])]].concat();
        let violations = ages::check(&operations, &BTreeMap::from([(0, ages)]));
        match (expected, violations.as_slice()) {
            ("", []) => {}
            (expected, [only]) if !expected.is_empty() && only.description.contains(expected) => {}
            _ => panic!("{expected:?}: {violations:?}"),
        }
    }
}

/// Only n1 responds through the load balancer: n2 is down and n3 has never joined.
#[tokio::test]
async fn reports_members_that_return_no_age_lists() {
    let members = serde_json::json!({"members": [{"state": "leader"}, {"state": "unreachable"},
        {"role": "learner", "state": "unreachable", "awaited": true}]});
    let ages = response(200, r#"[["p",36]]"#).with_header("Hearth-Node: n1");
    let server = MockServer::start(vec![cluster_reply(members), ages]).await;
    let operations = [op(0, 1, Request::ListAges(0), Response::Unknown)];
    let endpoints = [server.endpoint.clone()];
    let (lists, missing) =
        lists::read_from_all_members(&server.client(), &endpoints, &operations, "p/")
            .await
            .unwrap();
    assert_eq!(lists, BTreeMap::from([("n1".to_owned(), BTreeMap::from([(0, vec![36])]))]));
    assert_eq!(missing, ["n2"]);
}

#[test]
fn detects_diverging_streams() {
    let changes = [1, 2, 3].map(|revision| written(revision, 4));
    assert_eq!(streams::describe_difference(&changes, &changes), None);
    let late = [Change { arrived_at: MS, ..changes[0] }];
    assert_eq!(streams::describe_difference(&changes[..1], &late), None);
    let expected = "after 1 changes, the first has register/00000001 = 4 at revision 2 and the \
        second has register/00000001 = 4 at revision 3";
    assert_eq!(
        streams::describe_difference(&changes, &[changes[0], changes[2]]).unwrap(),
        expected
    );
    assert!(
        streams::describe_difference(&changes, &changes[..2])
            .unwrap()
            .ends_with("the second has no more changes")
    );
}

#[test]
fn keys_round_trip_through_text() {
    for key in [K, Key::Counter(2), Key::Marker(3), Key::Expiring(99_999_999), Key::End] {
        assert_eq!(Key::parse(&key.to_string()), Some(key));
    }
    assert_eq!((Key::parse("register/x"), Key::parse("other/1")), (None, None));
}

/// Every valid register history must be accepted, and a history with a stale read must be rejected.
#[test]
fn search_classifies_random_histories() {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};
    for seed in 0..200 {
        let mut rng = StdRng::seed_from_u64(seed);
        let (mut value, mut revision, mut operations) = (None, 0, Vec::new());
        for number in 0..60_u32 {
            // Operation `number` takes effect at 100 + 10 × `number` ms. Its start and end times
            // overlap up to three operations on either side.
            let effective_at = 100 + number * 10;
            let (begin, end) =
                (effective_at - rng.random_range(0..30), effective_at + rng.random_range(1..30));
            revision += 1;
            operations.push(match rng.random_range(0..4) {
                0 => {
                    value = Some((revision, i64::from(number)));
                    let response = if rng.random_range(0..5) == 0 {
                        Response::Unknown
                    } else {
                        applied(revision)
                    };
                    op(begin, end, put(number.into()), response)
                }
                1 => {
                    let response = match value.take() {
                        Some(_) => applied(revision),
                        None => failed(revision, None),
                    };
                    op(begin, end, Request::Delete(K), response)
                }
                _ => op(begin, end, GET, found(revision, value)),
            });
        }
        assert_eq!(search::check(operations.iter()), search::Outcome::Linearizable, "seed {seed}");
        let first = op(0, 1, put(-1), applied(1));
        let (second, stale) =
            (op(2, 3, put(-2), applied(2)), op(900, 901, GET, found(1, Some((1, -1)))));
        let invalid = [&first, &second].into_iter().chain(&operations).chain([&stale]);
        assert_eq!(search::check(invalid), search::Outcome::NotLinearizable, "seed {seed}");
    }
}

#[test]
fn search_is_undecided_when_its_budget_runs_out() {
    let never_written = op(2, 3, GET, found(1, Some((1, -1))));
    let history = |response: Response| -> Vec<_> {
        let writes = (0..40).map(|value| op(0, 1, put(value), response.clone()));
        writes.chain([never_written.clone()]).collect()
    };
    let observed = history(applied(1));
    assert_eq!(search::check(observed.iter()), search::Outcome::Undecided);
    // Unobserved writes with unknown outcomes do not enlarge the search.
    let unknown = history(Response::Unknown);
    assert_eq!(search::check(unknown.iter()), search::Outcome::NotLinearizable);
}
