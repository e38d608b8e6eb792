//! A client that keeps using its token after the revocation was acknowledged.

use anyhow::{Context, Result};
use serde_json::json;
use tokio::time::sleep;

use super::actor::{Actor, Invariant};

pub(super) async fn run(mut actor: Actor) -> Result<()> {
    let mut forbidden_keys = Vec::new();
    while let Some(name) = actor.next_episode() {
        let revoke = format!("DELETE /v1/tokens/{name}");
        let [secret, forbidden] = ["secret", "forbidden"].map(|key| format!("v1/kv/{name}/{key}"));
        let body = json!({ "name": name, "role": "write" }).to_string();
        let created = actor.request_with_retries("POST /v1/tokens", &body, &[201, 409]).await?;
        if created.status == 409 {
            // An earlier attempt created the token, and its response was lost.
            actor.request_with_retries(&revoke, "", &[204, 404]).await?;
            continue;
        }
        let client = actor.home_node().with_token(Some(
            created.json()?["token"].as_str().context("no token in the response")?,
        ));
        let stream = client.watch(&format!("{name}/"), "").await;
        sleep(actor.random_delay()).await;
        actor.request_with_retries(&revoke, "", &[204, 404]).await?;
        actor.request_with_retries(&format!("PUT {secret}"), "", &[200, 201]).await?;

        let put = format!("PUT {forbidden}");
        let (write, read) = tokio::join!(client.request(&put, &[], ""), client.get(&secret));
        for (request, reply) in [("write", write), ("read", read)] {
            let Ok(reply) = reply else { continue };
            let evidence = format!("token {name}: a {request} returned {}", reply.status);
            actor.record_check(
                Invariant::NoEffectAfterRevocation,
                !matches!(reply.status, 200 | 201 | 404),
                evidence,
            );
        }
        if let Ok(mut stream) = stream {
            let event = stream.next_event().await;
            let has_leaked = matches!(&event, Ok(Some(event)) if event.kind == "put");
            actor.record_check(
                Invariant::NoEffectAfterRevocation,
                !has_leaked,
                format!("token {name}: received {event:?}"),
            );
        }
        forbidden_keys.push(forbidden);
    }
    // Writes with an unknown outcome must not have been applied either.
    for key in forbidden_keys {
        let reply = actor.request_with_retries(&format!("GET {key}"), "", &[200, 404]).await?;
        actor.record_check(
            Invariant::NoEffectAfterRevocation,
            reply.status == 404,
            format!("{key} was written"),
        );
    }
    Ok(())
}
