//! Reads the source's users and roles. Only a snapshot has the password hashes.

use std::io::{self, Write};

use hearth_etcd::proto::{Accounts, EmptyRequest};
use hearth_etcd::snapshot::SnapshotReader;
use hearth_etcd::{Client, Code};

use super::connection::{Connection, RequestError};
use super::progress::Progress;
use crate::support::failure::Failure;

const ACTION: &str = "read the users of";

/// Returns the number of users and roles in a cluster.
pub(super) async fn count(connection: &Connection) -> Result<usize, RequestError> {
    let request = async |client: &Client| {
        let users = client.user_list(EmptyRequest {}).await?.users;
        Ok(users.len() + client.role_list(EmptyRequest {}).await?.roles.len())
    };
    connection.call(ACTION, request).await
}

/// Returns the source's users and roles, if it has any. `known` is an earlier result.
pub(super) async fn read(
    source: &Connection,
    known: Option<Accounts>,
    progress: &Progress<'_, '_>,
) -> Result<Option<Accounts>, Failure> {
    if count(source).await? == 0 {
        return Ok(None);
    }
    if let Some(known) = known {
        match source.call(ACTION, async |it| it.auth_status(EmptyRequest {}).await).await {
            Ok(now) if (now.enabled, now.auth_revision) == (known.enabled, known.revision) => {
                return Ok(Some(known));
            }
            // etcd 3.4 lacks the method.
            Err(error) if error.status.code() != Code::Unimplemented => return Err(error.into()),
            _ => {}
        }
    }
    progress.start("reading the users from a snapshot", None);
    let failed = |error: io::Error| {
        Failure::Failed(format!("cannot {ACTION} the source from a snapshot in TMPDIR: {error}"))
    };
    // It has no name, so it disappears even if the process is killed.
    let mut file = tempfile::tempfile().map_err(failed)?;
    let mut pieces = source.call(ACTION, async |client| client.snapshot().await).await?;
    while let Some(piece) =
        source.timed(pieces.message()).await.map_err(|it| source.error(ACTION, it))?
    {
        file.write_all(&piece.blob).map_err(failed)?;
    }
    // Signals and lease renewals are handled on this thread.
    let opened = tokio::task::spawn_blocking(|| SnapshotReader::open(file)).await;
    Ok(Some(opened.map_err(io::Error::from).flatten().map_err(failed)?.state.accounts))
}
