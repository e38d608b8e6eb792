//! The [memory](crate::request::list_memory) for the rows that an application collects.

use std::sync::Weak;

use futures_util::future::BoxFuture;
use hearthdb_store::Result;
use hearthdb_store::backend::{LISTED_ROW_BYTES, ListMemory, PageRequest};

use crate::request::access::authorization::Authorization;
use crate::request::caller::Caller;
use crate::request::list_memory::ListReservation;
use crate::request::node_state::NodeState;
use crate::request::problem::Problem;
use crate::runtime::yield_to_consensus;
use crate::transactions::convert::to_range_request;
use crate::transactions::local_store::LocalStore;

/// Number of rows that are measured without yielding.
const STEP_ROWS: usize = 16 * 1024;

struct LocalListMemory {
    node: Weak<NodeState>,
    authorization: Authorization,
    reservation: ListReservation,
}

impl LocalStore {
    /// Returns `None` if the node has stopped, so that no further read succeeds.
    pub(super) fn open_list(&self) -> Option<Box<dyn ListMemory>> {
        let node = self.scheduler.node.clone();
        let reservation = node.upgrade()?.store.get()?.open_list();
        Some(Box::new(LocalListMemory {
            node,
            authorization: self.authorization.clone(),
            reservation,
        }))
    }
}

impl LocalListMemory {
    async fn hold(&mut self, bytes: usize, remedy: &str) -> Result<(), Problem> {
        self.reservation.check(bytes, remedy)?;
        let caller = Caller::upgrade(&self.node, &self.authorization)?;
        caller.resize_list(&mut self.reservation, bytes).await
    }

    async fn measure(&self, page: PageRequest, limit: usize) -> Result<usize, Problem> {
        let caller = Caller::upgrade(&self.node, &self.authorization)?;
        let view = caller.view_at_least(0).await?;
        let request = to_range_request(&PageRequest { range: page.remaining_range(), ..page });
        let mut records = view.client_keys(&request.range);
        let mut bytes = 0;
        for row in 1..=limit {
            let record = if request.reverse { records.next_back() } else { records.next() };
            let Some(record) = record.filter(|_| bytes <= self.reservation.bytes_max()) else {
                break;
            };
            bytes += LISTED_ROW_BYTES + record.key().len();
            bytes += if request.count_values { record.value_bytes() } else { 0 };
            if row % STEP_ROWS == 0 {
                yield_to_consensus().await;
            }
        }
        Ok(bytes)
    }
}

impl ListMemory for LocalListMemory {
    fn hold(&mut self, bytes: usize, remedy: &'static str) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move { Ok(self.hold(bytes, remedy).await?) })
    }

    fn check_reserve(&mut self, more_bytes: usize) -> Result<()> {
        Ok(self.reservation.check_reserve(more_bytes)?)
    }

    fn measure(&self, request: PageRequest, limit: usize) -> BoxFuture<'_, Result<usize>> {
        Box::pin(async move { Ok(self.measure(request, limit).await?) })
    }
}
