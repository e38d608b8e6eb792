//! What a member answers to nodes with a blank disk; on the founder also who has joined.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::watch;

use crate::consensus::member::Member;
use crate::consensus::types::StoredMembership;
use crate::disk::data_dir::{DataDir, Identity};
use crate::membership::initial::{REMIND_EVERY, describe, level_of, majority, wire};
use crate::peer::message::{FoundAnswerV1, FoundV1};
use crate::state::machine::{Published, Raft};

/// Pause before the first term is tried again.
const INITIALIZE_PAUSE: Duration = Duration::from_millis(50);

/// Invites and admits, on the founder; on the others it only says which cluster there is.
pub(crate) struct Founding {
    dir: Arc<DataDir>,
    /// Locked while it is written: nobody is admitted before that is on disk.
    identity: Mutex<Identity>,
    /// [`Identity::to_found`], for who waits.
    to_found: watch::Sender<Vec<u64>>,
}

impl Founding {
    pub(crate) fn new(dir: Arc<DataDir>, identity: Identity) -> Self {
        let (to_found, _) = watch::channel(identity.to_found.clone());
        Self { dir, identity: Mutex::new(identity), to_found }
    }

    /// What the node `name`, which has no identity and speaks `version`, is answered. `replicated` is the membership that
    /// this node has applied. Blocks for the disk when the other one is admitted.
    ///
    /// # Errors
    /// When that it is admitted could not be written: then it is not, and may ask again. When it is too old for the
    /// cluster.
    pub(crate) fn answer(
        &self,
        name: &str,
        version: u16,
        question: &FoundV1,
        replicated: &StoredMembership,
    ) -> io::Result<FoundAnswerV1> {
        // Replaced as a whole, and only by what is on disk.
        let mut identity = self.identity.lock().unwrap_or_else(PoisonError::into_inner);
        let cluster_id = identity.cluster_id;
        if identity.is_restored() {
            return Ok(FoundAnswerV1::Restored);
        }
        let is_invited = question.cluster_id == Some(cluster_id);
        // Anybody may ask. Only who is to join is told the id.
        let known_id = if is_invited { cluster_id } else { 0 };
        if question.members != wire(&identity.initial_members) {
            let members = describe(&identity.initial_members);
            return Ok(FoundAnswerV1::FormedWith { cluster_id: known_id, members });
        }
        let asker = identity.initial_members.iter().find(|(_, member)| member.name == name);
        let asker = asker.map(|(id, _)| *id).filter(|id| *id != identity.node_id);
        let Some(asker) = asker.filter(|_| identity.is_founder()) else {
            return Ok(FoundAnswerV1::Member { cluster_id: known_id });
        };
        // Its id is given up, also when it was invited before: it would be nobody's follower.
        if was_removed(asker, replicated) {
            return Ok(FoundAnswerV1::Lost { cluster_id: known_id });
        }
        if !identity.to_found.contains(&asker) {
            return Ok(match is_invited {
                true => FoundAnswerV1::Admitted { cluster_id },
                false => FoundAnswerV1::Lost { cluster_id: known_id },
            });
        }
        if level_of(version) < identity.level {
            let reason =
                format!("{name} runs an earlier release than the cluster was formed by: upgrade it first");
            return Err(io::Error::other(reason));
        }
        if !is_invited {
            return Ok(FoundAnswerV1::Invited { cluster_id });
        }
        let mut joined = identity.clone();
        joined.to_found.retain(|id| *id != asker);
        self.dir.write_identity(&joined).map_err(io::Error::other)?;
        self.to_found.send_replace(joined.to_found.clone());
        *identity = joined;
        Ok(FoundAnswerV1::Admitted { cluster_id })
    }

    /// Starts the first term once a majority has joined. Ends when everybody has, or was removed.
    pub(crate) async fn finish(self: Arc<Self>, raft: Raft, published: Published) {
        let members = {
            let identity = self.identity.lock().unwrap_or_else(PoisonError::into_inner);
            if !identity.is_founder() {
                return;
            }
            let at_level = |member: &Member| Member { level: identity.level, ..member.clone() };
            identity.initial_members.iter().map(|(id, member)| (*id, at_level(member))).collect::<Vec<_>>()
        };
        self.wait(&members, &published, members.len() - majority(members.len())).await;
        // An error means that Raft is down: the node is stopping.
        while let Ok(false) = raft.is_initialized().await {
            let voters: BTreeMap<u64, Member> = members.iter().cloned().collect();
            if let Err(error) = raft.initialize(voters).await {
                tracing::warn!(%error, "cannot start the first term yet");
                tokio::time::sleep(INITIALIZE_PAUSE).await;
            }
        }
        self.wait(&members, &published, 0).await;
    }

    /// Waits until no more than `absent_max` of `members` are to join, and names them now and then.
    async fn wait(&self, members: &[(u64, Member)], published: &Published, absent_max: usize) {
        let mut joining = self.to_found.subscribe();
        let mut is_reminder_due = false;
        loop {
            let replicated = published.look(|state| Arc::clone(&state.membership));
            let absent = absent(members, &self.to_found.borrow(), &replicated);
            if absent.len() <= absent_max {
                return;
            }
            if is_reminder_due {
                tracing::warn!(missing = describe(&absent), "initial members that did not join yet");
            }
            is_reminder_due = tokio::time::timeout(REMIND_EVERY, joining.changed()).await.is_err();
        }
    }
}

/// Those of `members` who did not join, and still may.
pub(crate) fn absent(
    members: &[(u64, Member)],
    to_found: &[u64],
    replicated: &StoredMembership,
) -> Vec<(u64, Member)> {
    let absent = members.iter().filter(|(id, _)| to_found.contains(id) && !was_removed(*id, replicated));
    absent.cloned().collect()
}

/// Whether the initial member `id` is none any more. Before the first term nothing is replicated.
fn was_removed(id: u64, replicated: &StoredMembership) -> bool {
    replicated.nodes().next().is_some() && replicated.get_node(&id).is_none()
}
