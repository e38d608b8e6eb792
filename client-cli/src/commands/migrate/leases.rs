//! Mirrors the source's leases in the target.
//!
//! Renewing a lease in the source would hide the death of its holder. The migration therefore
//! renews only the target's copy, and revokes that copy once the lease has ended in the source.

use std::cell::{Cell, RefCell};
use std::collections::{HashMap, HashSet};
use std::convert::Infallible;
use std::time::{Duration, Instant};

use futures_util::{StreamExt, TryStreamExt, stream};
use hearthdb_etcd_api::path;
use hearthdb_etcd_api::proto::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseLeasesRequest,
    LeaseRevokeRequest, LeaseTimeToLiveRequest,
};
use hearthdb_etcd_api::{Client, Status};

use super::connection::Connection;
use crate::support::failure::Failure;

/// TTL of a placeholder: a lease that has ended in the source, but that a key needs at the revision
/// being imported. A later synchronization revokes it, or it expires after the migration.
const PLACEHOLDER_TTL_S: i64 = 60;
/// Hearth reserves the lease IDs below this one.
const ID_MIN: i64 = i64::MIN + (1 << 46);
/// Interval between checks for leases to renew. etcd's minimum TTL is 2 s.
const RENEWAL_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum number of leases renewed on one stream.
const RENEWALS_MAX: usize = 1000;
/// Maximum number of leases that are granted, revoked or looked up concurrently.
const CONCURRENCY_MAX: usize = 64;

/// A lease in the target.
struct Lease {
    ttl_s: i64,
    /// A time at or before the latest renewal, if there was one.
    renewed: Option<Instant>,
}

/// The leases in the target. No borrow of `leases` is held across an await.
pub(super) struct Leases<'a> {
    source: &'a Connection,
    target: &'a Connection,
    leases: RefCell<HashMap<i64, Lease>>,
    /// Whether the target lost a lease, and with it any keys, that the source may still have.
    keys_lost: Cell<bool>,
}

impl<'a> Leases<'a> {
    /// Adopts the leases that the target already has.
    pub(super) async fn load(
        source: &'a Connection,
        target: &'a Connection,
    ) -> Result<Self, Failure> {
        let leases = RefCell::new(HashMap::new());
        for_each(list(target).await?, async |id| {
            if let Some(ttl_s) = granted_ttl_s(target, id).await? {
                let renewed = None;
                leases.borrow_mut().insert(id, Lease { ttl_s, renewed });
            }
            Ok(())
        })
        .await?;
        Ok(Self { source, target, leases, keys_lost: Cell::new(false) })
    }

    /// Fails if Hearth cannot store one of the source's leases.
    pub(super) async fn check(&self, count_max: u64) -> Result<(), Failure> {
        let ids = list(self.source).await?;
        match ids.iter().copied().min() {
            _ if ids.len() as u64 > count_max => Err(Failure::Failed(format!(
                "the source has {} leases; the limit is {count_max}. Revoke unused ones",
                ids.len()
            ))),
            Some(id) if id < ID_MIN => Err(Failure::Failed(format!(
                "Hearth cannot store lease {id:x}: its ID is reserved. Revoke it in the source"
            ))),
            _ => Ok(()),
        }
    }

    pub(super) fn count(&self) -> usize {
        self.leases.borrow().len()
    }

    /// Returns whether the target may have lost keys with a lease since the previous call.
    pub(super) fn take_keys_lost(&self) -> bool {
        self.keys_lost.take()
    }

    /// Grants the leases among `ids` that the target lacks, so that keys can be attached to them.
    pub(super) async fn ensure(&self, ids: &HashSet<i64>) -> Result<(), Failure> {
        let missing = ids.iter().copied().filter(|id| self.ttl_s(*id).is_none());
        for_each(missing, async |id| {
            let ttl_s = granted_ttl_s(self.source, id).await?;
            self.grant(id, ttl_s.unwrap_or(PLACEHOLDER_TTL_S)).await
        })
        .await
    }

    /// Grants the leases that are new in the source, and revokes those that have ended there.
    /// Returns whether there were none.
    pub(super) async fn synchronize(&self) -> Result<bool, Failure> {
        let (source, target) = (list(self.source).await?, self.ids());
        let changed = source.symmetric_difference(&target).copied();
        for_each(changed, async |id| self.mirror(id).await).await.map(|()| source == target)
    }

    /// Like [`Self::synchronize`], but also looks up every TTL, because an ID can be reused.
    pub(super) async fn synchronize_all(&self) -> Result<(), Failure> {
        let (source, target) = (list(self.source).await?, self.ids());
        let all = source.union(&target).copied();
        for_each(all, async |id| self.mirror(id).await).await
    }

    /// Renews each lease after a third of its TTL. Returns only on failure.
    pub(super) async fn keep_alive(&self) -> Result<Infallible, Failure> {
        loop {
            self.renew(|lease| {
                let interval = Duration::from_secs(lease.ttl_s.unsigned_abs()) / 3;
                lease.renewed.is_none_or(|time| time.elapsed() >= interval)
            })
            .await?;
            tokio::time::sleep(RENEWAL_CHECK_INTERVAL).await;
        }
    }

    /// Gives every lease its full TTL, and detects those that have expired.
    pub(super) async fn renew_all(&self) -> Result<(), Failure> {
        self.renew(|_| true).await
    }

    async fn renew(&self, is_due: impl Fn(&Lease) -> bool) -> Result<(), Failure> {
        let mut due = Vec::new();
        for (id, lease) in self.leases.borrow_mut().iter_mut() {
            if is_due(lease) {
                lease.renewed = Some(Instant::now());
                due.push((lease.ttl_s, *id));
            }
        }
        // The shortest TTLs are the most urgent.
        due.sort_unstable();
        for chunk in due.chunks(RENEWALS_MAX) {
            let ids: Vec<i64> = chunk.iter().map(|(_, id)| *id).collect();
            let request = async |client: &Client| send_renewals(client, &ids).await;
            for id in self.target.call("renew leases in", request).await? {
                if self.leases.borrow_mut().remove(&id).is_some() {
                    self.keys_lost.set(true);
                }
            }
        }
        Ok(())
    }

    /// Makes one lease in the target equal to the source's. A member's list of leases can be stale,
    /// so this relies on the lookup, which the leader serves.
    async fn mirror(&self, id: i64) -> Result<(), Failure> {
        let wanted_ttl_s = granted_ttl_s(self.source, id).await?;
        let current_ttl_s = self.ttl_s(id);
        if wanted_ttl_s == current_ttl_s {
            return Ok(());
        }
        if current_ttl_s.is_some() {
            self.revoke(id).await?;
            if wanted_ttl_s.is_some() {
                self.keys_lost.set(true);
            }
        }
        match wanted_ttl_s {
            Some(ttl_s) => self.grant(id, ttl_s).await,
            None => Ok(()),
        }
    }

    async fn grant(&self, id: i64, ttl_s: i64) -> Result<(), Failure> {
        let renewed = Cell::new(None);
        let request = async |client: &Client| {
            let sent = Instant::now();
            match client
                .unary::<_, LeaseGrantResponse>(
                    path::IMPORT_LEASE,
                    LeaseGrantRequest { id, ttl: ttl_s },
                )
                .await
            {
                Ok(_) => renewed.set(Some(sent)),
                // An earlier attempt took effect.
                Err(status) if status.message().ends_with("lease already exists") => {}
                Err(status) => return Err(status),
            }
            Ok(())
        };
        let action = format!("create lease {id:x} in");
        self.target.call(&action, request).await?;
        let renewed = renewed.get();
        self.leases.borrow_mut().insert(id, Lease { ttl_s, renewed });
        Ok(())
    }

    async fn revoke(&self, id: i64) -> Result<(), Failure> {
        // Removed first, so that a concurrent renewal does not report the lease as lost.
        self.leases.borrow_mut().remove(&id);
        let request = async |client: &Client| client.lease_revoke(LeaseRevokeRequest { id }).await;
        let action = format!("revoke lease {id:x} in");
        match self.target.call(&action, request).await {
            Err(error) if !is_lease_not_found(&error.status) => Err(error.into()),
            _ => Ok(()),
        }
    }

    fn ids(&self) -> HashSet<i64> {
        self.leases.borrow().keys().copied().collect()
    }

    fn ttl_s(&self, id: i64) -> Option<i64> {
        self.leases.borrow().get(&id).map(|lease| lease.ttl_s)
    }
}

pub(super) fn is_lease_not_found(status: &Status) -> bool {
    status.message().ends_with("requested lease not found")
}

/// Returns the IDs of all leases.
async fn list(connection: &Connection) -> Result<HashSet<i64>, Failure> {
    // etcd lists a member's local leases. A linearizable read brings the member up to date.
    connection.revision().await?;
    let request = async |client: &Client| client.lease_leases(LeaseLeasesRequest {}).await;
    let response = connection.call("list the leases of", request).await?;
    Ok(response.leases.iter().map(|lease| lease.id).collect())
}

/// Returns the TTL with which a lease was granted, or `None` if the lease has ended.
async fn granted_ttl_s(connection: &Connection, id: i64) -> Result<Option<i64>, Failure> {
    let request = async |client: &Client| {
        let request = LeaseTimeToLiveRequest { id, keys: false };
        client.lease_time_to_live(request).await
    };
    let action = format!("look up lease {id:x} in");
    // The remaining TTL cannot tell: it is also -1 for an overdue lease that still has its keys.
    let ttl_s = connection.call(&action, request).await?.granted_ttl;
    Ok((ttl_s > 0).then_some(ttl_s))
}

/// Renews the leases, and returns the IDs of those that do not exist.
async fn send_renewals(client: &Client, ids: &[i64]) -> Result<Vec<i64>, Status> {
    let requests: Vec<_> = ids.iter().map(|&id| LeaseKeepAliveRequest { id }).collect();
    let mut responses = client.lease_keep_alive(stream::iter(requests)).await?;
    let mut missing = Vec::new();
    for _ in ids {
        match responses.message().await? {
            Some(response) if response.ttl > 0 => {}
            Some(response) => missing.push(response.id),
            None => return Err(Status::unavailable("the stream ended early")),
        }
    }
    Ok(missing)
}

async fn for_each(
    ids: impl IntoIterator<Item = i64>,
    action: impl AsyncFn(i64) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let ids = stream::iter(ids).map(Ok);
    ids.try_for_each_concurrent(CONCURRENCY_MAX, |id| action(id)).await
}
