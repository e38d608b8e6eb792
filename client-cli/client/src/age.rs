//! The `/age` API, which stores a list of ages per name.
//!
//! A name is 1..=256 bytes of UTF-8. An age is in years, 0..=150.

use hyper::Method;
use serde::{Deserialize, Serialize};

use crate::client::{Call, Client};
use crate::error::Error;
use crate::idempotency::IdempotencyKey;
use crate::kv::Consistency;
use crate::path::{Query, resource_path};
use crate::retry::RequestKind;

/// The response to appending an age.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgeWritten {
    /// The name of the list.
    pub name: String,
    /// The age in years.
    pub age: u8,
    /// The revision of the write.
    pub revision: u64,
    /// Whether this is a cached response to an earlier request with the same idempotency key.
    #[serde(skip)]
    pub replayed: bool,
}

#[derive(Serialize)]
struct AgeBody<'a> {
    name: &'a str,
    age: u8,
}

impl Client {
    /// Appends `age` to the list of `name`. An idempotency key makes the request safe to retry.
    pub async fn age_put(
        &self,
        name: &str,
        age: u8,
        idempotency_key: Option<&IdempotencyKey>,
    ) -> Result<AgeWritten, Error> {
        let call =
            Call::write(Method::PUT, "/age", idempotency_key).json(&AgeBody { name, age })?;
        let response = self.call(self.with_fences(call)?).await?;
        Ok(AgeWritten {
            replayed: response.is_replay(),
            ..response.json()?
        })
    }

    /// Returns the ages of `name` as `(name, age)` pairs in insertion order. The list is empty for
    /// an unknown name.
    pub async fn age_get(
        &self,
        name: &str,
        consistency: Consistency,
    ) -> Result<Vec<(String, u8)>, Error> {
        let path = consistency
            .add_to_query(Query::new(resource_path("/age", "name", name)?))
            .finish();
        self.call(Call::get(RequestKind::Read, path)).await?.json()
    }

    /// Deletes all ages of `name`. Succeeds even if there are none. An idempotency key makes the
    /// request safe to retry.
    pub async fn age_delete(
        &self,
        name: &str,
        idempotency_key: Option<&IdempotencyKey>,
    ) -> Result<(), Error> {
        let path = resource_path("/age", "name", name)?;
        self.call(self.with_fences(Call::write(Method::DELETE, path, idempotency_key))?)
            .await
            .map(drop)
    }
}
