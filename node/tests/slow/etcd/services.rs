//! Locks, membership changes, hashes and defragmentation. `.ci/checks/etcd services` compares them
//! with etcd.

use hearthdb_etcd_api::Code;
use hearthdb_etcd_api::proto::{
    CompactionRequest, EmptyRequest, HashKvRequest, LeaseGrantRequest, LeaseRevokeRequest,
    LockRequest, MemberAddRequest, MemberRequest, MemberUpdateRequest, UnlockRequest,
};
use hearthdb_testkit::etcd_requests::{put_request, range};

use super::server::assert_fails;
use crate::fixture::{start_etcd, value_file_bytes, wait_for, wait_until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_skips_waiters_that_cancel_or_lose_their_lease() {
    let (_cluster, clients) = start_etcd(3).await;
    let client = &clients[0];
    let wait_for_keys = async |count| {
        wait_until("the queue", async || {
            client.range(range("x/", "x0")).await.unwrap().count == count
        })
        .await;
    };
    #[allow(clippy::async_yields_async, reason = "the wait continues in its task")]
    let enter = async |lease: i64| {
        client.lease_grant(LeaseGrantRequest { ttl: 600, id: lease }).await.unwrap();
        let client = clients[usize::try_from(lease).unwrap() % 3].clone();
        let wait =
            tokio::spawn(async move { client.lock(LockRequest { name: "x".into(), lease }).await });
        wait_for_keys(lease).await;
        wait
    };
    let key = enter(1).await.await.unwrap().unwrap().key;
    let (cancelled, expired, last) = (enter(2).await, enter(3).await, enter(4).await);
    client.lease_revoke(LeaseRevokeRequest { id: 3 }).await.unwrap();
    assert_fails(expired.await.unwrap(), Code::Unknown, "mutex: session is expired");
    cancelled.abort();
    wait_for_keys(2).await;
    let released = client.unlock(UnlockRequest { key }).await.unwrap();
    let granted = last.await.unwrap().unwrap();
    assert_eq!(granted.key, "x/4");
    assert_eq!(granted.header.unwrap().revision, released.header.unwrap().revision);
}

/// The steps of `kubeadm join`, which keeps the ID from the first.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn added_learner_keeps_its_id_until_it_is_promoted_and_removed() {
    let (mut cluster, clients) = start_etcd(1).await;
    let (client, new) = (&clients[0], cluster.add_node("n2", &[]).unwrap());
    let add = MemberAddRequest { peer_urls: vec!["http://127.0.0.1:1".into()], is_learner: true };
    let id = client.member_add(add.clone()).await.unwrap().member.unwrap().id;
    assert_fails(
        client.member_add(add).await,
        Code::FailedPrecondition,
        "Peer URLs already exists",
    );
    assert_fails(
        client.member_promote(MemberRequest { id }).await,
        Code::FailedPrecondition,
        "in sync",
    );
    let peer_urls = vec![format!("http://{}", cluster.node(new).advertised_peer())];
    client.member_update(MemberUpdateRequest { id, peer_urls }).await.unwrap();

    cluster.spawn(new).unwrap();
    let list =
        wait_for("the promotion", async || client.member_promote(MemberRequest { id }).await).await;
    assert_eq!(
        (list.members[1].id, &*list.members[1].name, list.members[1].is_learner),
        (id, "n2", false)
    );
    assert_eq!(client.member_remove(MemberRequest { id }).await.unwrap().members.len(), 1);
    assert_fails(
        client.member_remove(MemberRequest { id }).await,
        Code::NotFound,
        "member not found",
    );
    assert_fails(
        client.member_remove(MemberRequest { id: 1 }).await,
        Code::Unknown,
        "not enough started",
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hashes_agree_and_defragmentation_frees_space() {
    let (cluster, clients) = start_etcd(3).await;
    let (client, mut hashes) = (&clients[0], Vec::new());
    for n in 0..8 {
        client.put(put_request("k", vec![n; 500_000], 0)).await.unwrap();
        hashes.push(client.hash_kv(HashKvRequest { revision: 0 }).await.unwrap().hash);
    }
    assert_ne!(hashes[0], hashes[1]);
    for (client, (revision, hash)) in clients.iter().cycle().zip((2..).zip(hashes)) {
        assert_eq!(client.hash_kv(HashKvRequest { revision }).await.unwrap().hash, hash);
    }
    // The first call ends the current value file.
    client.defragment(EmptyRequest {}).await.unwrap();
    client.put(put_request("last", "", 0)).await.unwrap();
    client.compact(CompactionRequest { revision: 10, physical: false }).await.unwrap();
    client.defragment(EmptyRequest {}).await.unwrap();
    wait_until("the files are deleted", async || value_file_bytes(cluster.node(0)) < 1_000_000)
        .await;
}
