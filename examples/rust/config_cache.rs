//! Keeps a copy of the keys under a prefix in memory, and prints it after each change.
//!
//! Usage: `cargo run --example config_cache [PREFIX]`

mod connection;

use std::collections::BTreeMap;
use std::env;

use anyhow::Result;
use hearth_client::Client;
use hearth_client::list::ListOptions;
use hearth_client::watch::{Change, WatchOptions};

type Cache = BTreeMap<String, String>;

#[tokio::main]
async fn main() -> Result<()> {
    let prefix = env::args().nth(1).unwrap_or_else(|| "config/".to_owned());
    let client = connection::client()?;
    // The cache keeps its last contents while the cluster is unavailable.
    let mut cache = Cache::new();
    loop {
        // If the watch has missed events because they were compacted, only a new list recovers.
        if let Err(error) = follow(&client, &prefix, &mut cache).await {
            connection::recover(error).await?;
        }
    }
}

async fn follow(client: &Client, prefix: &str, cache: &mut Cache) -> Result<()> {
    let revision;
    // Replace the cache instead of merging, so that keys that were deleted meanwhile disappear.
    (*cache, revision) = list(client, prefix).await?;
    println!("listed at revision {revision}: {cache:?}");

    // Starting after the revision of the list leaves no gap. The watch fails over by itself.
    let mut watch = client.watch(WatchOptions {
        prefix: prefix.to_owned(),
        after: Some(revision.to_string()),
        ..WatchOptions::default()
    });
    loop {
        let event = watch.next_event().await?;
        match event.change {
            Change::Put(put) => cache.insert(event.key, text(put.value.as_deref())),
            Change::Delete | Change::Expire => cache.remove(&event.key),
        };
        println!("changed at revision {}: {cache:?}", event.revision);
    }
}

/// Returns the keys under `prefix`, and the one revision at which all pages were read.
async fn list(client: &Client, prefix: &str) -> Result<(Cache, u64)> {
    let mut pages = client.kv_paginate(ListOptions {
        prefix: prefix.to_owned(),
        values: true,
        ..ListOptions::default()
    });
    let (mut cache, mut revision) = (Cache::new(), 0);
    while let Some(page) = pages.next_page().await? {
        revision = page.revision;
        for item in page.items {
            cache.insert(item.key, text(item.value.as_deref()));
        }
    }
    Ok((cache, revision))
}

fn text(value: Option<&[u8]>) -> String {
    String::from_utf8_lossy(value.unwrap_or_default()).into_owned()
}
