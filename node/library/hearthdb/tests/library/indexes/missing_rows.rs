//! No row is silently missing from an index.

use hearth::{Code, Index, Result, Table};
use hearthdb_testkit::http::encode;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::deployment::{is_serving, two_versions};
use crate::backends::{assert_fails, remote, write};
use crate::{api, empty_app, start, wait_until};

#[tokio::test]
async fn a_put_that_lacks_a_field_fails() -> Result<()> {
    #[derive(Serialize, Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Account {
        user_name: String,
        #[serde(flatten)]
        rest: Value,
    }
    const ACCOUNTS: Table<Account> = Table::new("misspelt/");
    const BY_NAME: Index<Account, String, String> = ACCOUNTS.unique(&["user_name"]);
    let cluster = start(1, || empty_app().index(BY_NAME), &[]).await;
    let store = cluster.store(0);
    let account = Account { user_name: "ann".to_owned(), rest: json!({}) };
    for result in [
        store.put(ACCOUNTS.key(1), &account).await.map(drop),
        write(&store, |tx| _ = tx.put(ACCOUNTS.key(1), &account)).await,
    ] {
        assert_fails(result, Code::InvalidBody, r#"needs the field "user_name""#);
    }
    assert_eq!(store.list(ACCOUNTS).count().await?, 0);
    Ok(())
}

#[tokio::test]
async fn a_release_whose_new_index_would_miss_rows_is_not_ready() -> Result<()> {
    #[derive(Serialize, Deserialize)]
    struct User {
        #[serde(alias = "mail")]
        email: String,
    }
    const USERS: Table<User> = Table::new("renamed/");
    const JSON: Table<Value> = Table::new("renamed/");
    const BY_EMAIL: Index<User, String, String> = USERS.unique(&["email"]);
    let (versions, release) = two_versions(|| empty_app().index(BY_EMAIL));
    let mut cluster = start(1, versions, &[]).await;
    let old_row = json!({"mail": "ann@example.com"});
    cluster.store(0).put(JSON.key("ann"), &old_row).await?;
    cluster.store(0).put(JSON.key("bob"), &json!({"email": "bob@example.com"})).await?;

    release();
    // A restart must not evade the check.
    for _ in 0..2 {
        let error = cluster.restart(0).await.unwrap_err().to_string();
        assert!(
            error.contains(
                "renamed/:unique:email cannot be built: stored rows violate it (1 in all"
            ),
            "{error}"
        );
        assert!(error.ends_with(r#""renamed/ann" lacks the field "email""#), "{error}");
        assert!(!is_serving(&cluster, 0).await);
    }
    let store = cluster.store(0);
    let ann = store.update(USERS.key("ann"), |user| Ok(user.unwrap())).await?;
    wait_until("the release serves", async || is_serving(&cluster, 0).await).await;
    assert!(store.put(USERS.key("eve"), &ann).await.unwrap_err().is_duplicate(BY_EMAIL));

    // Another program does not know the declaration.
    remote(&cluster, 0).put(JSON.key("eve"), &old_row).await?;
    let query = async || store.list(BY_EMAIL.equal("ann@example.com")).count().await;
    wait_until("queries fail", async || query().await.is_err()).await;
    assert_fails(query().await, Code::IndexUnavailable, "lacks rows");
    Ok(())
}

#[tokio::test]
async fn the_rows_are_checked_again_before_a_failed_build_restarts() -> Result<()> {
    #[derive(Serialize, Deserialize)]
    struct User {
        #[serde(alias = "nick")]
        handle: Option<String>,
    }
    const JSON: Table<Value> = Table::new("handles/");
    const BY_HANDLE: Index<User, String, String> = Table::new("handles/").unique(&["handle"]);
    let (versions, release) = two_versions(|| empty_app().index(BY_HANDLE));
    let mut cluster = start(1, versions, &[]).await;
    let store = cluster.store(0);
    for name in ["a", "b"] {
        store.put(JSON.key(name), &json!({"handle": "same"})).await?;
    }
    let request = format!("PUT /v1/indexes/{}", encode(&BY_HANDLE.to_string()));
    api(&cluster, 0).request_ok(&request, "").await.unwrap();
    let has_failed =
        async || api(&cluster, 0).get("/v1/indexes").await.unwrap().text().contains(r#""failed""#);
    wait_until("the build fails", has_failed).await;
    store.put(JSON.key("b"), &json!({"nick": "same"})).await?;

    release();
    let error = cluster.restart(0).await.unwrap_err().to_string();
    assert!(error.ends_with(r#""handles/b" lacks the field "handle""#), "{error}");
    Ok(())
}
