//! Runs a test on the store of a follower, and on the remote client.

use hearth::testing::Cluster;
use hearth::{Code, Outcome, Result, Store, Transaction};
use hearth_client::client::Client;
use hearth_client::options::{Options, Token};

use crate::{TIMEOUT, empty_app, start};

macro_rules! on_both {
    ($($test:ident),* $(,)?) => {$(
        mod $test {
            #[tokio::test]
            async fn local() {
                crate::backends::run(hearth::testing::Cluster::store, super::$test).await;
            }

            #[tokio::test]
            async fn remote() {
                crate::backends::run(crate::backends::remote, super::$test).await;
            }
        }
    )*};
}
pub(crate) use on_both;

pub async fn run(store: fn(&Cluster, usize) -> Store, test: impl AsyncFnOnce(Store) -> Result<()>) {
    let cluster = start(2, empty_app, &[]).await;
    let follower = 1 - cluster.leader().await.unwrap();
    test(store(&cluster, follower)).await.unwrap();
}

pub fn remote(cluster: &Cluster, node: usize) -> Store {
    remote_as(cluster, node, None)
}

pub fn remote_as(cluster: &Cluster, node: usize, token: Option<&str>) -> Store {
    let token = token.map(Token::new);
    let options = Options { request_timeout: TIMEOUT, token, ..Options::default() };
    Client::new(vec![cluster.api_url(node).parse().unwrap()], options).unwrap().store()
}

#[track_caller]
pub fn assert_fails<T: std::fmt::Debug>(result: Result<T>, code: Code, text: &str) {
    let error = result.unwrap_err();
    assert!(error.code() == code && error.to_string().contains(text), "{error}");
    assert_eq!((error.outcome(), error.is_retryable()), (Outcome::NotApplied, false), "{error}");
}

/// Commits the writes of `writes`.
pub async fn write(store: &Store, writes: impl Fn(&Transaction)) -> Result<()> {
    let transaction = store.transact(async |tx| {
        writes(tx);
        Ok(())
    });
    transaction.await
}
