//! `Import`, Hearth's own RPC for `hearth migrate etcd`. It stores keys with the revisions and
//! versions that they have in another store, and discards the history.

use std::collections::BTreeSet;

use bytes::Bytes;
use hearthdb_etcd_api::proto::{self, ImportRequest, ImportResponse, MigrationLimits};
use hearthdb_etcd_api::{Code, IMPORT_BYTES_MAX};
use hearthdb_raft::{Op, Reply, SESSION_KEYS_MAX, SESSIONS_MAX, SessionError, principal_share};
use hearthdb_server::request::pacer::Cost;
use hearthdb_server::request::problem::Problem;

use crate::accounts;
use crate::call::Call;
use crate::convert::{stored_entry, writable_key};
use crate::error::{Error, EtcdError};

/// Validates the users and roles of a migration, and returns the limits for the rest.
pub(super) async fn check(call: &Call, users: proto::Accounts) -> Result<MigrationLimits, Error> {
    accounts::from_message(&users)?;
    let quota = call.store().await?.quota_usage();
    Ok(MigrationLimits {
        data_bytes_max: quota.data_bytes_max,
        memory_bytes_max: quota.memory_bytes_max,
        value_bytes_max: call.listener.leader.limits().request_bytes_max as u64,
        leases_max: principal_share(SESSIONS_MAX),
        lease_keys_max: SESSION_KEYS_MAX as u64,
    })
}

/// Applies an import atomically, unless the store's revision is above `revision_max`.
pub(super) async fn import(call: &Call, request: ImportRequest) -> Result<ImportResponse, Error> {
    let ImportRequest { revision_min, revision_max, keep_watches, .. } = request;
    let (op, cost) = translate(request)?;
    call.pace(cost).await?;
    let written = call.write(&op).await?;
    match written.reply {
        Reply::Written { .. } => {
            if keep_watches {
                let op = Op::keep_watches(revision_min.cast_unsigned(), written.revision - 1)
                    .map_err(|error| {
                        Error::new(Code::Internal, format!("cannot keep the watches: {error}"))
                    })?;
                call.write(&op).await?;
                // That write has no revision of its own for this node to wait for.
                call.linearizable_view().await?;
            }
            Ok(ImportResponse { header: call.header(written.revision) })
        }
        Reply::PreconditionFailed { .. } => Err(Error::new(
            Code::Aborted,
            format!(
                "the store is at revision {}, above the import's revision_max of {revision_max}. \
                 Retry with the current revision",
                written.revision
            ),
        )),
        Reply::SessionFailed(SessionError::NoSession) => Err(EtcdError::LeaseNotFound.into()),
        Reply::SessionFailed(SessionError::SessionFull { keys_max }) => Err(Error::new(
            Code::ResourceExhausted,
            format!("a lease would exceed the maximum of {keys_max} keys. Use more leases"),
        )),
        _ => Err(Problem::unexpected_response().into()),
    }
}

/// The store validates the values, revisions and versions. A negative number exceeds its limits.
fn translate(request: ImportRequest) -> Result<(Op, Cost), Error> {
    let ImportRequest { revision_min, revision_max, puts, deletes, .. } = request;
    let keys = || puts.iter().map(|put| &put.key).chain(&deletes);
    let count = keys().count();
    let value_bytes: usize = puts.iter().map(|put| put.value.len()).sum();
    let bytes = value_bytes + keys().map(Bytes::len).sum::<usize>();
    if count > 1 && bytes > IMPORT_BYTES_MAX {
        let message = format!(
            "an import of several keys has {bytes} bytes, which exceeds the limit of \
             {IMPORT_BYTES_MAX}. Split it"
        );
        return Err(Error::new(Code::InvalidArgument, message));
    }
    if keys().collect::<BTreeSet<_>>().len() < count {
        return Err(EtcdError::DuplicateKey.into());
    }
    let deletes = deletes.iter().map(|key| writable_key(key));
    let op = Op::Import {
        revision_min: revision_min.cast_unsigned(),
        revision_max: revision_max.cast_unsigned(),
        puts: puts
            .into_iter()
            .map(|it| writable_key(&it.key).map(|_| stored_entry(it)))
            .collect::<Result<_, _>>()?,
        deletes: deletes.collect::<Result<_, _>>()?,
    };
    Ok((op, Cost(count).max(Cost::of_bytes(bytes))))
}
