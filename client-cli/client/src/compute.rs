//! The compute endpoints. `/cpu` has no side effects, so it is retried on another node if a
//! response is lost. The local program may have side effects, so one call never runs it twice.

use crate::client::{Call, Client};
use crate::error::Error;
use crate::path::Query;
use crate::retry::RequestKind;

impl Client {
    /// Returns the sum of 100,000 random samples from 0..=100.
    pub async fn cpu(&self) -> Result<u32, Error> {
        self.call(Call::get(RequestKind::Compute, "/cpu")).await?.json()
    }

    /// Returns `count` independent sums. `count` must be in 1..=1000.
    pub async fn cpu_sums(&self, count: u16) -> Result<Vec<u32>, Error> {
        let path = Query::new("/cpu").with("count", count).finish();
        self.call(Call::get(RequestKind::Compute, path)).await?.json()
    }

    /// Runs a node's local program and returns its exit code. Fails over to another node only if
    /// the program definitely did not run.
    ///
    /// [`Error::outcome`] is [`Unknown`](crate::error::Outcome::Unknown) if the program may have
    /// run.
    pub async fn local_program(&self) -> Result<u8, Error> {
        self.call(Call::get(RequestKind::Write, "/local_program")).await?.json()
    }
}
