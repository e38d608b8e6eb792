//! The data directory of a development cluster: one subdirectory per node, and a file with its layout.

use std::{fs, io};

use anyhow::{Context, bail};

use crate::dev::options::{DevOptions, node_name};

/// The file that records the cluster's layout, so that a mismatch produces a clear error instead of
/// nodes that wait forever for missing members.
const LAYOUT_FILE: &str = "dev-cluster";

/// Creates the data directory. Fails if it holds a cluster with a different layout.
pub(super) fn prepare(options: &DevOptions) -> anyhow::Result<()> {
    let dir = &options.data_dir;
    fs::create_dir_all(dir)
        .with_context(|| format!("cannot create directory {}", dir.display()))?;
    check_layout(options)
}

fn check_layout(options: &DevOptions) -> anyhow::Result<()> {
    let file = options.data_dir.join(LAYOUT_FILE);
    let requested =
        format!("--nodes {} --peer-base-port {}\n", options.nodes, options.peer_base_port);
    let stored = match fs::read_to_string(&file) {
        Ok(stored) => stored,
        Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
        Err(error) => return Err(error).with_context(|| format!("cannot read {}", file.display())),
    };
    if stored == requested {
        return Ok(());
    }
    // If the first node has no directory, the cluster has never been started.
    let has_data = options.data_dir.join(node_name(0)).exists();
    if has_data && !stored.trim().is_empty() {
        bail!(
            "{} holds a cluster that was created with {}. Use the same flags, choose another \
             --data-dir, or delete the directory and its data",
            options.data_dir.display(),
            stored.trim()
        );
    }
    fs::write(&file, requested).with_context(|| format!("cannot write {}", file.display()))
}
