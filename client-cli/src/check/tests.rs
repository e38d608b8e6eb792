//! Histories with one thing wrong in each, and which judge finds it.

use super::*;
use crate::responder::{Reply, Responder, json};

const MS: Duration = Duration::from_millis(1);
const K: Key = Key::Register(1);

/// An operation of a client of its own, from `begin` to `end` in ms.
fn did(begin: u32, end: u32, request: Request, answer: Answer) -> Operation {
    Operation { client: 0, request, answer, begin: begin * MS, end: end * MS }
}

fn put(value: i64) -> Request {
    Request::Put { key: K, value, only_if: None, ttl: None }
}

fn changed(revision: u64, key: Key, value: Option<i64>) -> Change {
    Change { revision, key, value, is_expiry: false, arrived: Duration::ZERO }
}

fn found(at: u64, value: Seen) -> Answer {
    Answer::Found { at, value }
}

/// What the judge of revisions says, and what the one says that knows none.
fn judged(operations: &[Operation], changes: &[Change]) -> (Vec<Violation>, search::Outcome) {
    (judge(operations, changes, &BTreeMap::new()), search::judge(operations.iter()))
}

#[test]
fn what_fits_together_is_right_for_both_judges() {
    let operations = [
        did(0, 5, put(1), Answer::Applied { at: 10 }),
        // At the same time: either may have been first.
        did(0, 5, Request::Get(K), found(9, None)),
        did(1, 90, put(2), Answer::Unknown),
        did(6, 7, Request::Get(K), found(10, Some((10, 1)))),
        did(8, 9, Request::Get(K), found(12, Some((12, 2)))),
        did(
            8,
            9,
            Request::Put { key: K, value: 3, only_if: Some(Some((10, 1))), ttl: None },
            Answer::NotHeld { at: 13, current: Some(12) },
        ),
        did(
            10,
            11,
            Request::Put { key: K, value: 4, only_if: Some(Some((12, 2))), ttl: None },
            Answer::Applied { at: 14 },
        ),
        did(12, 13, Request::Delete(K), Answer::Applied { at: 15 }),
        did(14, 15, Request::Delete(K), Answer::NotHeld { at: 16, current: None }),
        did(14, 15, put(5), Answer::Refused),
        did(
            16,
            17,
            Request::Put { key: K, value: 6, only_if: Some(None), ttl: None },
            Answer::Applied { at: 17 },
        ),
    ];
    let changes = [(10, Some(1)), (12, Some(2)), (14, Some(4)), (15, None), (17, Some(6))];
    let changes = changes.map(|(revision, value)| changed(revision, K, value));
    assert_eq!(judged(&operations, &changes), (vec![], search::Outcome::Explained));
}

#[test]
fn a_stale_read_is_found_by_both_judges() {
    let operations = [
        did(0, 1, put(1), Answer::Applied { at: 10 }),
        did(2, 3, put(2), Answer::Applied { at: 11 }),
        did(2, 9, Request::Get(K), found(10, Some((10, 1)))),
        did(4, 5, Request::Get(K), found(10, Some((10, 1)))),
    ];
    let changes = [changed(10, K, Some(1)), changed(11, K, Some(2))];
    let (violations, searched) = judged(&operations, &changes);
    assert_eq!(searched, search::Outcome::Impossible);
    assert!(violations.len() == 1 && violations[0].what.starts_with("stale"), "{violations:?}");
    assert_eq!(violations[0].operations, [1, 3]);
    // Without the first write the value of the read would come from nowhere.
    assert_eq!(search::smallest(&operations, vec![0, 1, 2, 3]), [0, 1, 3]);
    let shown = timeline::text(&[&operations[3], &operations[1]]);
    assert!(
        shown.lines().next().unwrap().ends_with("put register/00000001 = 2: applied at revision 11"),
        "{shown}"
    );
}

#[test]
fn broken_promises_are_named() {
    let (one, applied) = (|answer| vec![did(0, 1, put(1), answer)], |at| Answer::Applied { at });
    let there = |revisions: &[u64]| revisions.iter().map(|at| changed(*at, K, Some(1))).collect::<Vec<_>>();
    let transfer = Request::Transfer { from: 1, to: 2, client: 3, value: 7 };
    let if_absent = Request::Put { key: K, value: 2, only_if: Some(None), ttl: None };
    let passing = Request::Put { key: K, value: 1, only_if: None, ttl: Some(100 * MS) };
    let expiry = |arrived| Change { is_expiry: true, arrived: arrived * MS, ..changed(11, K, None) };
    for (operations, changes, expected) in [
        (one(applied(10)), vec![], "lost"),
        (one(applied(10)), there(&[10, 12]), "applied twice: at revisions 10 and 12"),
        (one(Answer::Unknown), there(&[10, 12]), "applied twice: at revisions 10 and 12"),
        (one(Answer::Refused), there(&[10]), "refused is there"),
        (vec![], there(&[10]), "nobody had asked"),
        (one(applied(10)), vec![changed(10, K, Some(2))], "should have changed"),
        (one(applied(10)), vec![changed(10, K, Some(1)), changed(11, K, None)], "nobody had asked"),
        (one(applied(10)), vec![changed(10, K, Some(1)), expiry(999)], "was to stay"),
        (
            vec![did(5, 6, passing, applied(10))],
            vec![changed(10, K, Some(1)), expiry(104)],
            "at least 1ms early",
        ),
        (
            vec![did(0, 1, put(1), applied(10)), did(2, 3, if_absent, applied(11))],
            vec![changed(10, K, Some(1)), changed(11, K, Some(2))],
            "its condition did not hold",
        ),
        (
            vec![did(0, 1, if_absent, Answer::NotHeld { at: 10, current: Some(9) })],
            vec![],
            "refused for revision Some(9)",
        ),
        (vec![did(0, 1, Request::Get(K), found(10, Some((9, 1))))], vec![], "a read found"),
        (
            vec![did(0, 1, transfer, applied(10))],
            vec![changed(10, Key::Counter(1), Some(-1)), changed(10, Key::Marker(3), Some(7))],
            "should have changed",
        ),
        (
            vec![did(0, 1, put(1), applied(12)), did(2, 3, put(2), applied(11))],
            vec![changed(11, K, Some(2)), changed(12, K, Some(1))],
            "a write got revision 11 after revision 12",
        ),
    ] {
        let violations = judge(&operations, &changes, &BTreeMap::new());
        assert!(violations.len() == 1 && violations[0].what.contains(expected), "{expected}: {violations:?}");
    }
    let passing = vec![did(5, 6, passing, applied(10))];
    assert_eq!(judge(&passing, &[changed(10, K, Some(1)), expiry(105)], &BTreeMap::new()), []);
}

#[test]
fn ages_stay_where_they_were_appended() {
    let append = |age, answer| did(0, 1, Request::Append { list: 0, age }, answer);
    let applied = |at| Answer::Applied { at };
    let listed = |at, ages: &[u8]| did(0, 1, Request::Ages(0), Answer::Listed { at, ages: ages.into() });
    for (operations, ages, expected) in [
        (
            vec![append(1, applied(5)), append(2, Answer::Unknown), listed(5, &[1]), listed(9, &[1, 2])],
            vec![1, 2],
            "",
        ),
        (vec![append(1, applied(5)), append(2, Answer::Unknown)], vec![1], ""),
        (vec![append(1, applied(5))], vec![], "lost"),
        (vec![append(1, applied(5))], vec![1, 1], "applied twice"),
        (vec![append(1, Answer::Refused)], vec![1], "was refused"),
        (vec![], vec![1], "nobody had appended"),
        (vec![append(1, applied(6)), append(2, applied(5))], vec![1, 2], "not in the order"),
        (vec![append(1, applied(5)), append(2, applied(6)), listed(6, &[2])], vec![1, 2], "no beginning"),
        (
            vec![append(1, applied(5)), append(2, applied(6)), listed(6, &[1])],
            vec![1, 2],
            "not what there was",
        ),
        (
            vec![append(1, applied(5)), append(2, applied(7)), listed(6, &[1, 2])],
            vec![1, 2],
            "not what there was",
        ),
    ] {
        // Somebody has to ask about a list for it to be looked at.
        let operations = [operations, vec![listed(0, &[])]].concat();
        let violations = ages::check(&operations, &BTreeMap::from([(0, ages)]));
        match (expected, violations.as_slice()) {
            ("", []) => {}
            (expected, [only]) if !expected.is_empty() && only.what.contains(expected) => {}
            _ => panic!("{expected:?}: {violations:?}"),
        }
    }
}

/// Behind this load balancer n1 answers; n2 is down, and n3 has never been there.
#[tokio::test]
async fn members_that_do_not_say_which_ages_they_have_are_named() {
    let members = r#"{"cluster_id":"c","node":"n1","leader":"n1","term":1,"revision":9,"level":4,"changing":false,"members":[
        {"id":1,"name":"n1","role":"voter","awaited":false,"state":"leader","peer":"a:1"},
        {"id":2,"name":"n2","role":"voter","awaited":false,"state":"unreachable","peer":"b:1"},
        {"id":3,"name":"n3","role":"learner","state":"unreachable","peer":"c:1","awaited":true}]}"#;
    let ages = Reply::Answer("200 OK", vec!["Hearth-Node: n1".to_owned()], br#"[["p",36]]"#.to_vec());
    let edge = Responder::start(vec![json(members), ages]).await;
    let operations = [did(0, 1, Request::Ages(0), Answer::Unknown)];
    let endpoints = [edge.endpoint.clone()];
    let (lists, missing) = lists::read(&edge.client(), &endpoints, &operations, "p/").await.unwrap();
    assert_eq!(lists, BTreeMap::from([("n1".to_owned(), BTreeMap::from([(0, vec![36])]))]));
    assert_eq!(missing, ["n2"]);
}

#[test]
fn streams_must_tell_the_same() {
    let changes = [1, 2, 3].map(|revision| changed(revision, K, Some(4)));
    assert_eq!(streams::difference(&changes, &changes), None);
    let late = [Change { arrived: MS, ..changes[0] }];
    assert_eq!(streams::difference(&changes[..1], &late), None);
    let expected = "behind 1 changes one has register/00000001 = 4 at revision 2, the other register/00000001 = 4 at revision 3";
    assert_eq!(streams::difference(&changes, &[changes[0], changes[2]]).unwrap(), expected);
    assert!(streams::difference(&changes, &changes[..2]).unwrap().ends_with("the other nothing more"));
}

#[test]
fn keys_are_read_as_they_are_written() {
    for key in [K, Key::Counter(2), Key::Marker(3), Key::Passing(99_999_999), Key::End] {
        assert_eq!(Key::parse(&key.to_string()), Some(key));
    }
    assert_eq!((Key::parse("register/x"), Key::parse("other/1")), (None, None));
}

/// Every history that a single register could have had must be explained, and one with a value from the past must not.
#[test]
fn the_search_judges_drawn_histories_right() {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};
    for seed in 0..200 {
        let mut random = StdRng::seed_from_u64(seed);
        let (mut value, mut revision, mut operations) = (None, 0, Vec::new());
        for number in 0..60_u32 {
            // Done at 10 × number, begun up to three operations before, ended up to three behind it.
            let at = 100 + number * 10;
            let (begin, end) = (at - random.random_range(0..30), at + random.random_range(1..30));
            revision += 1;
            operations.push(match random.random_range(0..4) {
                0 => {
                    value = Some((revision, i64::from(number)));
                    let answer = if random.random_range(0..5) == 0 {
                        Answer::Unknown
                    } else {
                        Answer::Applied { at: revision }
                    };
                    did(begin, end, put(number.into()), answer)
                }
                1 => {
                    let answer = match value.take() {
                        Some(_) => Answer::Applied { at: revision },
                        None => Answer::NotHeld { at: revision, current: None },
                    };
                    did(begin, end, Request::Delete(K), answer)
                }
                _ => did(begin, end, Request::Get(K), found(revision, value)),
            });
        }
        assert_eq!(search::judge(operations.iter()), search::Outcome::Explained, "seed {seed}");
        let first = did(0, 1, put(-1), Answer::Applied { at: 1 });
        let (second, stale) = (
            did(2, 3, put(-2), Answer::Applied { at: 2 }),
            did(900, 901, Request::Get(K), found(1, Some((1, -1)))),
        );
        let wrong = [&first, &second].into_iter().chain(&operations).chain([&stale]);
        assert_eq!(search::judge(wrong), search::Outcome::Impossible, "seed {seed}");
    }
}
