//! A handler with spans, for the example `hosted` and the tests of traces.

use hearth::{Key, Result, Store};

/// Runs a transaction through a library.
#[tracing::instrument(skip_all, fields(cart = "c-1"))]
pub async fn checkout(store: Store) -> Result<()> {
    tracing::debug_span!("detail").in_scope(|| tracing::warn!("a line of the checkout"));
    charge(&store).await
}

#[tracing::instrument(target = "payments", skip_all)]
async fn charge(store: &Store) -> Result<()> {
    store.update(Key::<u32>::new("charges"), |count| Ok(count.unwrap_or(0) + 1)).await.map(drop)
}
