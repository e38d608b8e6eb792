//! A node whose data is damaged or lost joins its cluster as its own replacement.
//!
//! **Order.** First the cluster makes a place for it, which only a leader with a majority can. So there are others who have
//! all that was acknowledged, and a cluster that has lost its majority refuses by itself. Only then the damaged data goes
//! aside, and the place is written down in its stead. From there on any start goes on joining, see
//! [`crate::membership`].
//!
//! A node that was removed comes back in the same way, as a new member. Rejoining ignores the `replace`
//! setting, which describes the first join, and the leader never lets it replace a member that responds.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use prometheus::Registry;

use crate::command::level::LEVEL_LATEST;
use crate::disk::data_dir::{CLOCK, DataDir, DataDirError, IDENTITY, Identity, QUARANTINE, read_identity};
use crate::disk::marker;
use crate::membership::join::Join;
use crate::membership::joining::Joining;
use crate::peer::members::{Places, Processes};
use crate::recovery::error::RecoveryError;
use crate::recovery::renewal::{self, Renewal};
use crate::state::metrics::StateMetrics;
use crate::state::quarantine;
use crate::store::errors::OpenError;
use crate::store::options::StoreOptions;
use crate::store::{at_rest, shortened, superseded};
use crate::time::note::Note;

/// How long the cluster may take to make a place: a new leader may have to be elected first.
const PLACE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long the cluster may take to say that it has removed this node. Without an answer it counts as a member.
const REMOVED_TIMEOUT: Duration = Duration::from_secs(5);

/// To be called before [`crate::store::Store::open`] with the same options. Does nothing when the data is intact and the cluster
/// has not removed this node. Else it keeps what there is aside, and leaves a place in the cluster that the store takes when it is opened.
///
/// # Errors
/// [`RecoveryError::NobodyElse`] when no leader makes a place; nothing is changed then. What the disk says.
pub async fn rejoin(options: &StoreOptions) -> Result<(), RecoveryError> {
    let data_dir = &options.data_dir;
    renewal::settle(data_dir)?;
    if let Some(replace) = &options.replace {
        tracing::info!(
            replace,
            "rejoin: ignoring the replace setting; a rejoining node replaces only itself"
        );
    }
    let in_own_place = || Some(options.name.clone());
    let (known, damage, replaces) = match read_identity(data_dir) {
        Ok(Some(identity)) if identity.name != options.name => {
            // Refused in its own words.
            DataDir::open(data_dir, &options.name)?;
            return Ok(());
        }
        Ok(Some(_)) if superseded::check(data_dir).is_err() => {
            (None, format!("{}: an existing cluster supersedes this one", data_dir.display()), in_own_place())
        }
        Ok(Some(identity)) => match damage(data_dir, &identity).await? {
            Some(damage) => (Some(identity), damage, in_own_place()),
            None if is_removed(options, &identity).await? => {
                let removed = "the cluster has removed this node".to_owned();
                // Another member may have its name by now, and is not to go.
                (Some(identity), removed, None)
            }
            None => {
                tracing::info!("rejoin: the data is intact, and this node starts as always");
                return Ok(());
            }
        },
        Ok(None) => (None, format!("{}: there is no {IDENTITY}", data_dir.display()), in_own_place()),
        Err(error @ DataDirError::Damaged { .. }) => (None, error.to_string(), in_own_place()),
        Err(error) => return Err(error.into()),
    };
    tracing::warn!(damage, replaces, "rejoin: this node asks for a new place");

    // Creates what is missing.
    let dir = match &known {
        None if !data_dir.exists() => DataDir::open(data_dir, &options.name)?.0,
        _ => DataDir::lock(data_dir)?,
    };
    let dir = Arc::new(dir);
    let joining = joining(options, Arc::clone(&dir), known.as_ref(), replaces);
    let path = || data_dir.display().to_string();
    let rejected = |reason: &str| RecoveryError::Rejected { path: path(), reason: reason.to_owned() };
    if joining.addresses.is_empty() {
        return Err(rejected(
            "no other member is known. Add --join with the peer address of a running member",
        ));
    }
    let place = match joining.find_place(PLACE_TIMEOUT).await {
        Ok(Ok(place)) => place,
        Ok(Err(refusal)) => return Err(rejected(&refusal.to_string())),
        Err(reason) => return Err(RecoveryError::NobodyElse { path: path(), damage, reason }),
    };
    if known.is_some_and(|known| known.cluster_id != place.cluster_id) {
        return Err(rejected(
            "another cluster responded. Correct join and initial_cluster, or, if the cluster was restored or \
             recovered, delete the contents of data_dir and restart",
        ));
    }
    let written = || -> io::Result<_> {
        let renewal = Renewal::begin(dir)?;
        marker::write_atomically(&renewal.path().join(IDENTITY), place.to_json().as_bytes())?;
        renewal.commit()
    };
    let aside = written().map_err(|source| RecoveryError::Io { path: path(), source })?;
    let aside = aside.map(|aside| aside.display().to_string());
    tracing::warn!(
        id = place.node_id,
        aside,
        "rejoin: this node has a place, and its old data is kept aside"
    );
    Ok(())
}

/// What is damaged of a node that knows who it is.
///
/// # Errors
/// When that cannot be told: the disk cannot be read, or another process uses the directory.
async fn damage(data_dir: &Path, identity: &Identity) -> Result<Option<String>, RecoveryError> {
    if !identity.has_joined() {
        return Ok(None);
    }
    let dir = Arc::new(DataDir::open(data_dir, &identity.name)?.0);
    // What is at rest may be whole, and yet not what the others have.
    match shortened::check(data_dir) {
        Err(OpenError::Damaged(error)) => return Ok(Some(error.to_string())),
        checked => checked?,
    }
    match quarantine::noted(&data_dir.join(QUARANTINE)) {
        Ok(None) => {}
        Ok(Some(difference)) => return Ok(Some(difference.to_string())),
        Err(error) if error.kind() == io::ErrorKind::InvalidData => return Ok(Some(error.to_string())),
        Err(error) => return Err(OpenError::Storage(error).into()),
    }
    let registry = Registry::new();
    let metrics = StateMetrics::register(&registry).map_err(OpenError::from)?;
    let opened = at_rest::open(dir, &registry, &metrics).await;
    let noted = Note::read(&data_dir.join(CLOCK));
    match (opened, noted) {
        (Err(OpenError::Damaged(error)), _) => Ok(Some(error.to_string())),
        (Err(error), _) => Err(error.into()),
        (Ok(_), Err(error)) if error.kind() == io::ErrorKind::InvalidData => Ok(Some(error.to_string())),
        (Ok(_), Err(error)) => Err(OpenError::Storage(error).into()),
        (Ok(at_rest), Ok(_)) => {
            at_rest.checkpoints.close();
            Ok(None)
        }
    }
}

/// Whether the cluster says that this node is no member any more.
///
/// # Errors
/// When another process uses the directory.
async fn is_removed(options: &StoreOptions, identity: &Identity) -> Result<bool, RecoveryError> {
    if !identity.has_joined() {
        return Ok(false);
    }
    let dir = Arc::new(DataDir::lock(&options.data_dir)?);
    let joining = joining(options, dir, Some(identity), None);
    Ok(joining.is_removed(identity, REMOVED_TIMEOUT).await)
}

/// This node as one that asks the members that it knows for a place, in which it replaces the member `replaces`.
fn joining(
    options: &StoreOptions,
    dir: Arc<DataDir>,
    known: Option<&Identity>,
    replaces: Option<String>,
) -> Joining {
    let known = known.iter().flat_map(|identity| &identity.initial_members).map(|(_, member)| member);
    let others = options.initial_cluster.iter().chain(known).filter(|member| member.name != options.name);
    let mut addresses = options.join.clone();
    addresses.extend(others.map(|member| member.peer.clone()));
    let (peer, http) = (options.peer_advertise.clone(), options.http_advertise.clone());
    let join = Join {
        name: options.name.clone(),
        peer: peer.clone(),
        http: http.clone(),
        role: options.members.role,
        replaces,
        place: None,
        level: LEVEL_LATEST,
    };
    let processes = Processes::new(Places { peer, http }, options.peer_security.clone());
    Joining { dir, join, addresses, place: None, processes }
}
