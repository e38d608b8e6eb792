//! Ranges with `None` and with enums.

use std::ops::Bound::{Excluded, Unbounded};

use hearth::{Code, Index, Result, Table};
use serde::{Deserialize, Serialize};

use crate::backends::assert_fails;
use crate::{empty_app, start};

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
enum Priority {
    Low,
    Medium,
    High,
}

#[derive(Serialize, Deserialize)]
struct Task {
    org: u64,
    due: Option<i64>,
    priority: Priority,
}

const TASKS: Table<Task, u64> = Table::new("tasks/");
const BY_DUE: Index<Task, u64, (u64, Option<i64>)> = TASKS.index(&["org", "due"]);
const BY_PRIORITY: Index<Task, u64, (Priority, u64)> = TASKS.index(&["priority", "org"]);
const BY_ORG: Index<Task, u64, (u64, Priority)> = TASKS.index(&["org", "priority"]);

#[tokio::test]
async fn a_range_has_none_only_as_its_bound_and_compares_no_enums() -> Result<()> {
    use Priority::{High, Low, Medium};

    let app = || empty_app().index(BY_DUE).index(BY_PRIORITY).index(BY_ORG);
    let cluster = start(1, app, &[]).await;
    let store = cluster.store(0);
    let tasks = [(7, None, Low), (7, Some(-5), Medium), (7, Some(200), High), (8, None, Low)];
    for (id, (org, due, priority)) in (0_u64..).zip(tasks) {
        store.insert(TASKS.key(id), &Task { org, due, priority }).await?;
    }

    let of_org = || store.list(BY_DUE.within(7));
    assert_eq!(of_org().range(..Some(100)).names().await?, [1]);
    assert_eq!(of_org().range(..=Some(200)).reverse().names().await?, [2, 1]);
    assert_eq!(of_org().range(..Some(100)).count().await?, 1);
    assert_eq!(of_org().range(None..Some(100)).names().await?, [0, 1]);
    assert_eq!(of_org().range(..=None).names().await?, [0]);
    assert_eq!(of_org().range((Excluded(None), Unbounded)).names().await?, [1, 2]);
    assert_eq!(of_org().range(..).count().await?, 3);

    let all = || store.list(BY_DUE);
    assert_eq!(all().range((7, Some(-9))..(7, Some(100))).names().await?, [1]);
    assert_eq!(all().range((7, None)..(7, Some(100))).names().await?, [0, 1]);
    assert_eq!(all().range(..(8, None)).names().await?, [0, 1, 2]);
    for enclosing in [all().range(..(7, Some(100))), all().range((6, None)..=(7, Some(100)))] {
        assert_fails(enclosing.delete().await, Code::InvalidParameter, "with within");
    }

    let by_priority = || store.list(BY_PRIORITY);
    assert_eq!(by_priority().range((Low, 8)..(Low, 9)).names().await?, [3]);
    assert_eq!(store.list(BY_ORG.equal((7, High))).names().await?, [2]);
    for ordered in [
        by_priority().range((Medium, 0)..).count().await,
        store.list(BY_ORG.within(7)).range(Low..=High).count().await,
        store.list(BY_ORG.within(7)).range(..Medium).count().await,
        store.list(BY_ORG).range((7, Medium)..(8, Medium)).count().await,
    ] {
        assert_fails(ordered, Code::InvalidParameter, "index an integer rank");
    }

    assert_eq!(of_org().range(..Some(100)).delete().await?, 1);
    assert_eq!(store.list(TASKS).names().await?, [0, 2, 3]);
    Ok(())
}
