//! The `/age` API, which stores a list of ages per name.
//!
//! A name is 1..=256 bytes of UTF-8. An age is in years, 0..=150.

use hearthdb_api::age::AppendRequest;
pub use hearthdb_api::age::{AgeSnapshot, AppendResponse, NameItem, NamePage};
use hearthdb_api::kv::PAGE_KEYS_MAX;
use hyper::Method;

use crate::client::{Call, Client};
use crate::error::Error;
use crate::idempotency::{IdempotencyKey, WriteResult};
use crate::kv::Consistency;
use crate::path::{Query, resource_path};

impl Client {
    /// Appends `age` to the list of `name`. An idempotency key makes the request safe to retry.
    pub async fn append_age(
        &self,
        name: &str,
        age: u8,
        idempotency_key: Option<&IdempotencyKey>,
    ) -> Result<WriteResult<AppendResponse>, Error> {
        let call = Call::write(Method::PUT, "/age", idempotency_key)
            .json(&AppendRequest { name: name.to_owned(), age })?;
        self.write(call).await
    }

    /// Returns the ages of `name` as `(name, age)` pairs in insertion order. The list is empty for
    /// an unknown name.
    pub async fn list_ages(
        &self,
        name: &str,
        consistency: Consistency,
    ) -> Result<Vec<(String, u8)>, Error> {
        let path =
            consistency.add_to_query(Query::new(resource_path("/age", "name", name)?)).finish();
        self.read(path).await
    }

    /// Returns up to 1,000 names that have ages and begin with `prefix`, in byte order. For the next
    /// page, pass [`NamePage::next`] as `after`.
    pub async fn list_names(&self, prefix: &str, after: Option<&str>) -> Result<NamePage, Error> {
        let query = Query::new("/age").with("prefix", prefix).with("limit", PAGE_KEYS_MAX);
        self.read(query.with_optional("after", after).finish()).await
    }

    /// Returns all lists at one revision, in one response.
    pub async fn age_snapshot(&self, consistency: Consistency) -> Result<AgeSnapshot, Error> {
        self.read(consistency.add_to_query(Query::new("/ages")).finish()).await
    }

    /// Deletes all ages of `name`. Succeeds even if there are none. An idempotency key makes the
    /// request safe to retry.
    pub async fn delete_ages(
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
