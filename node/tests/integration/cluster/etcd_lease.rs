//! The Lease service, and leases as seen through the HTTP API.

use futures_util::stream;
use hearthdb_etcd_api::proto::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseLeasesRequest, LeaseRevokeRequest,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, RangeRequest, TxnRequestOp,
};
use hearthdb_etcd_api::{Client, Code, Status};
use hearthdb_testkit::Options;
use hearthdb_testkit::cluster::options::STABLE_LEADER_FLAGS;
use hearthdb_testkit::etcd_requests::{put_request, range, txn};

use crate::fixture::{leader_and_followers, start_etcd, start_etcd_with, wait_until};

async fn grant(client: &Client, id: i64, ttl: i64) -> Result<(i64, i64), Status> {
    let granted = client.lease_grant(LeaseGrantRequest { id, ttl }).await?;
    Ok((granted.id, granted.ttl))
}

async fn inspect(client: &Client, id: i64) -> Result<LeaseTimeToLiveResponse, Status> {
    let request = LeaseTimeToLiveRequest { id, keys: true };
    client.lease_time_to_live(request).await
}

/// Renews `ids` over one stream, and returns the ID and TTL of each response.
async fn renew(client: &Client, ids: Vec<i64>) -> Result<Vec<(i64, i64)>, Status> {
    let requests = stream::iter(ids.into_iter().map(|id| LeaseKeepAliveRequest { id }));
    let mut responses = client.lease_keep_alive(requests).await?;
    let mut renewed = Vec::new();
    while let Some(response) = responses.message().await? {
        renewed.push((response.id, response.ttl));
    }
    Ok(renewed)
}

async fn count_keys(client: &Client) -> i64 {
    let request = RangeRequest { count_only: true, ..range("\0", "\0") };
    client.range(request).await.unwrap().count
}

#[tokio::test]
async fn lease_with_chosen_id_is_a_session() {
    const YEAR: i64 = 365 * 24 * 3600;
    let (cluster, clients) = start_etcd(1).await;
    let client = &clients[0];
    assert_eq!(grant(client, -7, YEAR).await.unwrap(), (-7, YEAR));
    assert_eq!(grant(client, 4, 600).await.unwrap(), (4, 600));
    let generated = grant(client, 0, 900).await.unwrap();
    assert_eq!(generated, (5, 900), "revision 4 is skipped");
    for (id, ttl, code) in [
        (-7, 60, Code::FailedPrecondition),
        (i64::MIN, 60, Code::InvalidArgument),
        (1, i64::MAX, Code::OutOfRange),
    ] {
        assert_eq!(grant(client, id, ttl).await.unwrap_err().code(), code);
    }
    let listed = client.lease_leases(LeaseLeasesRequest {}).await.unwrap();
    assert!(listed.leases.iter().map(|lease| lease.id).eq([4, 5, -7]));
    let renewed = renew(client, [-7, 99, 4].repeat(50)).await.unwrap();
    assert_eq!(renewed, [(-7, YEAR), (99, 0), (4, 600)].repeat(50));

    let keys: Vec<String> = (0..1200).map(|number| format!("k{number:04}")).collect();
    for keys in keys.rchunks(100) {
        let put = |key: &String| TxnRequestOp::Put(put_request(key.clone(), "", -7));
        client.txn(txn(keys.iter().map(put))).await.unwrap();
    }
    let (http, id) = (cluster.node(0).client.patient(), (-7_i64).cast_unsigned());
    http.send_ok(&format!("PUT /v1/locks/hidden?session={id}"), "").await;
    let lease = inspect(client, -7).await.unwrap();
    assert_eq!(lease.granted_ttl, YEAR);
    assert_eq!(lease.keys, keys);
    assert_eq!(http.send_ok(&format!("GET /v1/sessions/{id}"), "").await["keys"], 1200);
    http.send_ok(&format!("POST /v1/sessions/{id}/keepalive"), "").await;
    http.send_ok(&format!("DELETE /v1/sessions/{id}"), "").await;

    let ended = inspect(client, -7).await.unwrap();
    assert_eq!((ended.ttl, count_keys(client).await), (-1, 0));
    let revisions = [lease, ended].map(|response| response.header.unwrap().revision);
    assert_eq!(revisions[1], revisions[0] + 1);
    let revoked = client.lease_revoke(LeaseRevokeRequest { id: -7 }).await;
    assert_eq!(revoked.unwrap_err().code(), Code::NotFound);
}

#[tokio::test]
async fn lease_does_not_revive_an_ended_http_session() {
    let (cluster, clients) = start_etcd(1).await;
    let http = cluster.node(0).client.patient();
    let id = http.open_session().await.cast_signed();
    let keepalive = format!("POST /v1/sessions/{id}/keepalive");
    assert_eq!(http.status(&keepalive).await, 204);
    assert_eq!(http.status(&format!("DELETE /v1/sessions/{id}")).await, 204);

    grant(&clients[0], id, 600).await.unwrap();
    assert_eq!(http.status(&keepalive).await, 404);
    assert_eq!(renew(&clients[0], vec![id]).await.unwrap(), [(id, 600)]);
}

#[tokio::test]
async fn only_the_latest_ttl_of_an_id_applies_also_after_a_failover() {
    let (mut cluster, clients) = start_etcd_with(Options::new(3)).await;
    let [leader, survivors @ ..] = leader_and_followers(&mut cluster).await;
    let client = &clients[survivors[0]];
    let wait_expired = async |id| {
        let is_gone = async || inspect(client, id).await.is_ok_and(|lease| lease.ttl == -1);
        wait_until("the lease expires", is_gone).await;
    };

    // Lease 9 is tracked with a short TTL that ends before that of lease 8. On a slow machine, it
    // may have expired before it is revoked.
    assert_eq!(grant(client, 9, 0).await.unwrap(), (9, 2));
    renew(client, vec![9]).await.unwrap();
    if let Err(status) = client.lease_revoke(LeaseRevokeRequest { id: 9 }).await {
        assert_eq!(status.code(), Code::NotFound);
    }
    grant(client, 9, 3600).await.unwrap();
    client.put(put_request("stays", "", 9)).await.unwrap();
    grant(client, 8, 3).await.unwrap();
    wait_expired(8).await;
    assert_eq!(count_keys(client).await, 1);

    grant(client, 8, 4).await.unwrap();
    client.put(put_request("expires", "", 8)).await.unwrap();
    cluster.kill(leader).unwrap();
    cluster.leader_among(&survivors).await.unwrap();
    wait_expired(8).await;
    assert_eq!(count_keys(client).await, 1);
    for survivor in survivors {
        let lease = inspect(&clients[survivor], 9).await.unwrap();
        assert!((1..3600).contains(&lease.ttl), "{lease:?}");
        assert_eq!(lease.keys, ["stays"]);
    }
    assert_eq!(renew(client, vec![9]).await.unwrap(), [(9, 3600)]);
}

#[tokio::test]
async fn restricted_client_reaches_no_foreign_lease_or_key() {
    let (cluster, clients) = start_etcd_with(Options {
        authentication: true,
        ..Options::new(1).flags(STABLE_LEADER_FLAGS)
    })
    .await;
    let http = &cluster.node(0).client;
    let tenant = http.create_tenant("app").await;
    let [admin, app] = [http.token(), tenant.token()]
        .map(|token| clients[0].clone().with_token(token.unwrap()).unwrap());
    grant(&admin, 1, 600).await.unwrap();
    grant(&app, 200, 600).await.unwrap();
    app.put(put_request("app/key", "", 200)).await.unwrap();
    assert_eq!(inspect(&app, 200).await.unwrap().keys, ["app/key"]);
    let listed = app.lease_leases(LeaseLeasesRequest {}).await.unwrap();
    assert!(listed.leases.iter().map(|lease| lease.id).eq([200]));

    admin.put(put_request("secret", "", 200)).await.unwrap();
    let revoke = |id| app.lease_revoke(LeaseRevokeRequest { id });
    let denials = [
        renew(&app, vec![1]).await.unwrap_err(),
        app.put(put_request("app/key", "", 1)).await.unwrap_err(),
        inspect(&app, 1).await.unwrap_err(),
        inspect(&app, 200).await.unwrap_err(),
        revoke(1).await.unwrap_err(),
        revoke(200).await.unwrap_err(),
    ];
    let codes = denials.map(|status| status.code());
    assert_eq!(codes, [Code::PermissionDenied; 6]);
    assert_eq!(count_keys(&admin).await, 2);

    // The former owner of an ended lease must not find it alive again.
    admin.lease_revoke(LeaseRevokeRequest { id: 1 }).await.unwrap();
    let revived = grant(&app, 1, 600).await.unwrap_err();
    assert_eq!(revived.message(), "etcdserver: lease already exists");
}
