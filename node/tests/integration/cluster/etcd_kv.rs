//! The KV service. `chaos etcd-differential` compares it with etcd in detail.

use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use futures_util::future::try_join_all;
use futures_util::{TryStreamExt, stream};
use hearthdb_etcd_api::proto::{
    CompactionRequest, Compare, CompareTarget, DeleteRangeRequest, LeaseGrantRequest,
    LeaseTimeToLiveRequest, Operand, PutRequest, RangeRequest, RangeResponse, RangeStreamResponse,
    SortTarget, TxnRequest, TxnRequestOp, TxnResponseOp,
};
use hearthdb_etcd_api::{Code, path};
use hearthdb_testkit::cluster::options::Options;
use hearthdb_testkit::etcd_requests::{delete_range, put_request, range, txn};
use hearthdb_testkit::http::encode;
use serde_json::Value;

use crate::fixture::{
    hearth, leader_and_followers, next_event, start_etcd, start_etcd_with, wait_for,
};

fn put(key: &[u8], value: &[u8]) -> PutRequest {
    put_request(key.to_vec(), value.to_vec(), 0)
}

/// The transaction with which Kubernetes updates an object.
fn update(revision: i64, value: &[u8]) -> TxnRequest {
    TxnRequest {
        compare: vec![Compare {
            key: "object".into(),
            target: CompareTarget::Mod.into(),
            operand: Some(Operand::ModRevision(revision)),
            ..Compare::default()
        }],
        failure: txn([TxnRequestOp::Range(range("object", ""))]).success,
        ..txn([TxnRequestOp::Put(put(b"object", value))])
    }
}

#[tokio::test]
async fn both_apis_share_keys_and_revisions() {
    let (cluster, clients) = start_etcd(3).await;
    let http = &cluster.node(0).client;
    http.request("PUT /v1/kv/a", &[], "from HTTP").await.unwrap();
    clients[1].put(put(b"b", b"from etcd")).await.unwrap();
    clients[2].put(put(b"\xff", b"binary")).await.unwrap();
    assert_eq!(http.get_key("b").await.unwrap().unwrap(), "from etcd");
    let all = clients[1].range(range("\0", "\0")).await.unwrap();
    let found = all.kvs.iter().map(|kv| (&*kv.key, kv.mod_revision));
    assert!(found.eq([(&b"a"[..], 2), (b"b", 3), (b"\xff", 4)]), "{all:?}");

    // A conflict returns the current value, however large, through any node.
    let large = vec![7; 1_500_000];
    assert!(clients[0].txn(update(0, &large)).await.unwrap().succeeded);
    for client in &clients {
        let conflict = client.txn(update(0, b"other")).await.unwrap();
        let Some(TxnResponseOp::Range(current)) = &conflict.responses[0].response else {
            panic!("the update succeeded");
        };
        assert!(current.kvs[0].value == large);
        assert_eq!(conflict.header.unwrap().revision, 5);
    }

    let past = |revision| RangeRequest { revision, ..range("\0", "\0") };
    let compact = |revision| CompactionRequest { revision, physical: true };
    clients[0].compact(compact(3)).await.unwrap();
    assert_eq!(clients[1].range(past(3)).await.unwrap().count, 2);
    let errors = [
        (clients[1].range(past(2)).await.err(), "has been compacted"),
        (clients[1].range(past(6)).await.err(), "is a future revision"),
        (clients[2].compact(compact(3)).await.err(), "has been compacted"),
        (clients[2].compact(compact(6)).await.err(), "is a future revision"),
    ];
    for (status, reason) in errors {
        let status = status.unwrap();
        let message = format!("etcdserver: mvcc: required revision {reason}");
        assert_eq!((status.code(), status.message()), (Code::OutOfRange, &*message));
    }
}

#[tokio::test]
async fn rejected_requests_change_nothing_and_internal_keys_stay_invisible() {
    let (cluster, clients) = start_etcd(1).await;
    let client = &clients[0];
    let lease = LeaseGrantRequest { ttl: 600, id: 7 };
    client.lease_grant(lease).await.unwrap();
    for key in b'a'..b'r' {
        client.put(put(&[key], &vec![0; 1_500_000])).await.unwrap();
    }
    let delete_all =
        |prev_kv| DeleteRangeRequest { key: "\0".into(), range_end: "\0".into(), prev_kv };
    let revision = cluster.node(0).client.revision().await.unwrap();
    let past_read = txn([TxnRequestOp::Range(RangeRequest {
        revision: revision.cast_signed(),
        ..range("a", "z")
    })]);
    let errors = [
        (client.txn(past_read).await.err(), "more than 25165824 bytes"),
        (client.put(put(b"\0hearth/x", b"")).await.err(), "is reserved"),
        (client.put(put(&[b'k'; 16385], b"")).await.err(), "limit of 16384"),
        (client.delete_range(delete_all(true)).await.err(), "Omit prev_kv"),
    ];
    for (status, message) in errors {
        let status = status.unwrap();
        assert!(status.message().contains(message), "{status}");
    }
    assert_eq!(cluster.node(0).client.revision().await.unwrap(), revision);

    let internal = client.range(range("\0hearth/", "\0hearth0")).await;
    assert_eq!(internal.unwrap().count, 0);
    let deleted = client.delete_range(delete_all(false)).await.unwrap();
    assert_eq!(deleted.deleted, 17);
    client.put(put_request("a", "", 7)).await.unwrap();
}

#[tokio::test]
async fn http_api_identifies_binary_keys_exactly() {
    let (cluster, clients) = start_etcd(1).await;
    let http = &cluster.node(0).client;
    let exact_key = |item: &Value| {
        let text = item["key"].as_str().unwrap();
        let encoded = item.get("key_base64");
        assert_eq!(encoded.is_some(), text.contains('\u{fffd}'), "{item}");
        match encoded {
            Some(encoded) => BASE64_STANDARD.decode(encoded.as_str().unwrap()).unwrap(),
            None => text.as_bytes().to_vec(),
        }
    };
    let mut keys: [&[u8]; 7] =
        [b"p/a", b"p/\x80a", b"p/\x80b", "p/é".as_bytes(), b"p/\xff1", b"p/\xff2", b"p/\xff3"];
    let mut events = http.watch("p/", "").await.unwrap();
    for key in keys {
        clients[0].put(put(key, b"")).await.unwrap();
        assert_eq!(exact_key(&next_event(&mut events).await.data), key);
    }

    for reverse in [false, true] {
        let mut after = String::new();
        for expected in keys.chunks(2) {
            let path = format!("v1/kv?prefix=p/&limit=2&reverse={reverse}{after}");
            let page = http.get_json(&path).await.unwrap();
            let items = page["items"].as_array().unwrap();
            assert_eq!(items.iter().map(exact_key).collect::<Vec<_>>(), expected);
            assert_eq!(page["next"].is_null(), expected.len() == 1);
            let next = page["next"].as_str().unwrap_or_default();
            after = format!("&after={}", encode(next));
        }
        keys.reverse();
    }

    let export = hearth(&cluster, "kv export");
    export.expect_error([r"p/\x80a", "hearth backup save"]);
    assert_eq!(export.stdout, "");

    let delete = delete_range(keys[1], "");
    clients[0].delete_range(delete).await.unwrap();
    assert_eq!(exact_key(&next_event(&mut events).await.data), keys[1]);

    // A revert could not write such keys back.
    for flags in ["", " --paged"] {
        hearth(&cluster, &format!("kv delete --prefix p/ --yes{flags}")).expect_error([
            "nothing was deleted",
            "not UTF-8 (4)",
            "--no-undo",
        ]);
    }
    let deleted = hearth(&cluster, "kv delete --prefix p/é --yes").expect_code(0);
    assert!(deleted.contains("deleted 1 key") && deleted.contains("to undo"), "{deleted}");
    let deleted = hearth(&cluster, "kv delete --prefix p/ --yes --no-undo").expect_code(0);
    assert!(deleted.contains("deleted 5 keys") && !deleted.contains("to undo"), "{deleted}");

    // It leaves the keys of a lease alone anyway.
    let grant = LeaseGrantRequest { ttl: 3600, id: 0 };
    let lease = clients[0].lease_grant(grant).await.unwrap().id;
    clients[0].put(PutRequest { lease, ..put(b"p/\xff", b"") }).await.unwrap();
    hearth(&cluster, "kv delete --prefix p/ --yes").expect_code(0);
}

#[tokio::test]
async fn paged_delete_pages_binary_keys() {
    let (cluster, clients) = start_etcd(1).await;
    let http = &cluster.node(0).client;
    // As text, all of these keys would precede the first of them.
    let keys = (0..2500_u16).map(|i| [&b"p/\xff"[..], &i.to_be_bytes()].concat());
    for chunk in Vec::from_iter(keys.chain([b"q".to_vec()])).chunks(125) {
        let puts = chunk.iter().map(|key| TxnRequestOp::Put(put(key, b"")));
        clients[0].txn(txn(puts)).await.unwrap();
    }
    let revision = http.revision().await.unwrap();

    let delete = hearth(&cluster, "kv delete --prefix p/ --paged --yes --no-undo");
    let left = http.get_json("v1/kv?count=true").await.unwrap();
    assert!(left["count"] == 1 && left["items"][0]["key"] == "q", "{}", delete.stderr);
    assert!(http.revision().await.unwrap() >= revision + 3);

    for chunk in Vec::from_iter(0..1250).chunks(125) {
        let puts = chunk.iter().map(|i| TxnRequestOp::Put(put(format!("p/{i}").as_bytes(), b"")));
        clients[0].txn(txn(puts)).await.unwrap();
    }
    let delete = hearth(&cluster, "kv delete --prefix p/ --paged --yes");
    assert!(delete.stderr.contains("any other writes under the prefix"), "{}", delete.stderr);

    // The Base64 of "\0hearth/".
    let internal = format!("GET /v1/kv?start={}", encode("\0hearth/base64/AGhlYXJ0aC8"));
    assert!(http.send(&internal, &[], "").await.text().contains("reserved"));
}

#[tokio::test]
async fn follower_applies_a_write_before_it_responds() {
    let (mut cluster, clients) = start_etcd(3).await;
    let client = &clients[leader_and_followers(&mut cluster).await[1]];
    for round in 0..200 {
        client.put(put(b"k", &[round])).await.unwrap();
        let read = client.range(RangeRequest { serializable: true, ..range("k", "") }).await;
        assert_eq!(read.unwrap().kvs[0].value, [round][..]);
    }
}

#[tokio::test]
async fn members_apply_the_limits_of_the_leader() {
    let limits = ["--etcd-request-bytes-max=6MiB", "--etcd-txn-operations-max=200"];
    let (mut cluster, clients) = start_etcd_with(Options::stable_leader().flags(limits)).await;
    let follower = leader_and_followers(&mut cluster).await[1];
    cluster.kill(follower).unwrap();
    limits.iter().for_each(|flag| cluster.remove_flag(follower, flag));
    cluster.restart(follower).await.unwrap();
    let client = &clients[follower];
    let puts = |count: u8| txn((0..count).map(|n| TxnRequestOp::Put(put(&[1, n], b""))));
    wait_for("the leader's limits", async || client.txn(puts(200)).await).await;
    assert!(client.txn(puts(201)).await.unwrap_err().message().contains("too many operations"));

    let (key, value) = (vec![b'k'; 16384], vec![7; 5 << 20]);
    client.put(put(&key, &value)).await.unwrap();
    let replaced = client.put(PutRequest { prev_kv: true, ..put(&key, b"") }).await.unwrap();
    assert!(replaced.prev_kv.unwrap().value == value);
    let refused = client.put(put(&key, &vec![7; 6 << 20])).await.unwrap_err();
    assert_eq!(refused.message(), "etcdserver: request is too large");
}

#[tokio::test]
#[ignore = "slow: needs over 100,000 keys"]
async fn one_revision_deletes_more_keys_than_the_http_api() {
    let flags = ["--etcd-txn-operations-max=4096", "--request-timeout=60s"];
    let (mut cluster, clients) = start_etcd_with(Options::new(1).flags(flags)).await;
    for batch in 0..26 {
        let puts = (0..4000).map(|n| TxnRequestOp::Put(put_request(format!("{batch}/{n}"), "", 0)));
        clients[0].txn(txn(puts)).await.unwrap();
    }
    let deleted = clients[0].delete_range(delete_range("0", "a")).await.unwrap();
    assert_eq!((deleted.deleted, deleted.header.unwrap().revision), (104_000, 28));
    cluster.kill(0).unwrap();
    cluster.spawn(0).unwrap();
    // The replay takes seconds of one thread's CPU time, which is minutes on a saturated machine.
    let read = async || clients[0].range(range("0", "a")).await;
    let response = hearthdb_testkit::wait::until(Duration::from_secs(300), "a read", read).await;
    assert_eq!(response.unwrap().count, 0);
}

#[tokio::test]
async fn range_stream_merges_to_the_response_of_range() {
    let (_cluster, clients) = start_etcd(1).await;
    let client = &clients[0];
    // More keys than one page has, and more bytes than one chunk.
    for round in 0..70 {
        let put = |n: usize| put(format!("k{round}/{n}").as_bytes(), &vec![round; n * 7]);
        client.txn(txn((0..120).map(put).map(TxnRequestOp::Put))).await.unwrap();
    }
    client.delete_range(delete_range("k5/", "k50")).await.unwrap();
    let read = async |request: RangeRequest| {
        let chunks = client.streaming(path::RANGE_STREAM, stream::iter([request])).await?;
        client.put(put(b"k9/late", b"must not appear")).await?;
        let chunks = chunks.map_ok(|it: RangeStreamResponse| it.range_response.unwrap());
        let chunks: Vec<RangeResponse> = chunks.try_collect().await?;
        client.delete_range(delete_range("k9/late", "")).await.map(|_| chunks)
    };
    let all = || range("k", "l");
    for request in [
        all(),
        range("k1/1", ""),
        range("x", "y"),
        RangeRequest { limit: 8200, keys_only: true, ..all() },
        RangeRequest { limit: 8280, keys_only: true, ..all() },
        RangeRequest { revision: 10, ..all() },
        RangeRequest { count_only: true, ..all() },
    ] {
        let expected = client.range(request.clone()).await.unwrap();
        let mut chunks = read(request.clone()).await.unwrap();
        let kvs = chunks.iter_mut().flat_map(|chunk| std::mem::take(&mut chunk.kvs)).collect();
        assert!(RangeResponse { kvs, ..chunks.pop().unwrap() } == expected, "{request:?}");
        assert!(chunks.iter().all(|chunk| *chunk == RangeResponse::default()));
    }
    for (request, code) in [
        (RangeRequest { sort_order: 2, ..all() }, Code::Unimplemented),
        (RangeRequest { min_mod_revision: 2, ..all() }, Code::Unimplemented),
        (RangeRequest { revision: 9999, ..all() }, Code::OutOfRange),
        (range("", ""), Code::InvalidArgument),
    ] {
        assert_eq!(read(request).await.unwrap_err().code(), code);
    }
}

#[tokio::test]
async fn lists_that_cannot_fit_in_memory_are_refused_and_the_others_take_turns() {
    // With this quota, a list may take 16 MiB and half of what is free.
    let flags = ["--storage-memory-bytes-max=8MiB", "--request-timeout=60s"];
    let (cluster, clients) = start_etcd_with(Options::new(1).flags(flags)).await;
    let client = &clients[0];
    client.lease_grant(LeaseGrantRequest { ttl: 600, id: 7 }).await.unwrap();
    let long_key = |round: u8, n: u8| [&[b'k', round, n][..], &[b'x'; 16_000]].concat();
    // Returns the revision at which the keys of this round existed.
    let fill = async |round: u8| {
        let mut revision = 0;
        for first in (0..240).step_by(80) {
            let put = |n| TxnRequestOp::Put(put_request(long_key(round, n), "", 7));
            let written = client.txn(txn((first..first + 80).map(put))).await.unwrap();
            revision = written.header.unwrap().revision;
        }
        revision
    };
    let past = fill(0).await;
    client.delete_range(delete_range("k", "l")).await.unwrap();
    let past_keys = || client.range(RangeRequest { revision: past, ..range("k", "l") });
    let lists = try_join_all((0..6).map(|_| past_keys())).await.unwrap();
    assert!(lists.iter().all(|list| list.kvs.len() == 240 && !list.more));

    for n in 0..8 {
        client.put(put(&[b'v', n], &vec![7 - n; 1 << 20])).await.unwrap();
    }
    let by_value = |end: u8| RangeRequest {
        sort_target: SortTarget::Value.into(),
        keys_only: true,
        ..range(vec![b'v'], vec![b'v', end])
    };
    // Each of these needs the turn.
    let lists = try_join_all((0..3).map(|_| client.range(by_value(5)))).await.unwrap();
    assert!(lists.iter().all(|list| list.kvs.iter().map(|kv| kv.key[1]).eq((0..5).rev())));
    let refusal = client.range(by_value(8)).await.unwrap_err();
    assert_eq!(refusal.code(), Code::ResourceExhausted);
    assert!(refusal.message().contains("limit is") && refusal.message().contains("in pages"));
    let gateway = hearthdb_testkit::http::Client::new(cluster.node(0).etcd);
    let body = serde_json::to_string(&by_value(8)).unwrap();
    assert_eq!(gateway.send("POST /v3/kv/range", &[], body).await.status, 429);
    assert_eq!(client.range(range("v", "w")).await.unwrap().kvs.len(), 8);

    let lease_keys = || client.lease_time_to_live(LeaseTimeToLiveRequest { id: 7, keys: true });
    fill(1).await;
    assert_eq!(lease_keys().await.unwrap().keys.len(), 240);
    let put = |n| TxnRequestOp::Put(put_request(long_key(2, n), "", 7));
    for first in [0, 70] {
        client.txn(txn((first..first + 70).map(put))).await.unwrap();
    }
    assert!(lease_keys().await.unwrap_err().message().contains("Omit keys"));
}
