//! Cluster IDs, which record when and how their cluster was created.
//!
//! As in a version 7 UUID (RFC 9562), the time is part of the ID. Every member and every handshake
//! has the ID, so two clusters can tell which is older without a quorum.
//!
//! | Bits | Contents |
//! |---|---|
//! | 127 to 64 | random; the etcd API and the names of backups use only these |
//! | 63 to 44 | [`TAG`], which tells this layout from the fully random IDs up to release 0.4.0 |
//! | 43 | whether the cluster formed unattended |
//! | 42 to 0 | creation time, in milliseconds since the Unix epoch |

use std::time::Duration;

use crate::clock::cluster_clock::wall_clock_ms;

const TAG_MASK: u128 = 0xfffff << 44;
/// Also keeps an ID from being 0, which means no cluster.
const TAG: u128 = 0xc1d01 << 44;
const UNATTENDED: u128 = 1 << 43;
const TIME_MASK: u128 = UNATTENDED - 1;

/// Time for which a cluster that formed unattended yields to an older one.
const PROBATION: Duration = Duration::from_secs(3600);

/// The way in which a cluster is created.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClusterOrigin {
    /// An operator ran a command to bootstrap, restore or recover it.
    Operator,
    /// Its nodes started with empty directories, which may have been an accident.
    Unattended,
}

/// Returns the ID for a cluster that is created now.
pub(crate) fn generate(origin: ClusterOrigin) -> u128 {
    let origin = if origin == ClusterOrigin::Unattended { UNATTENDED } else { 0 };
    u128::from(rand::random::<u64>()) << 64 | TAG | origin | u128::from(wall_clock_ms()) & TIME_MASK
}

fn created_ms(id: u128) -> Option<u128> {
    (id & TAG_MASK == TAG).then_some(id & TIME_MASK)
}

/// Returns whether cluster `id` was created before `other`. An ID without a time is the oldest.
pub(crate) fn is_older(id: u128, other: u128) -> bool {
    created_ms(id) < created_ms(other)
}

/// Returns whether the cluster formed unattended, and is in its first hour at the Unix time `now_ms`.
pub(crate) fn is_on_probation(id: u128, now_ms: u64) -> bool {
    // A clock that was far ahead at the bootstrap must not extend the hour.
    let is_recent = |created_ms: u128| created_ms.abs_diff(now_ms.into()) < PROBATION.as_millis();
    id & UNATTENDED != 0 && created_ms(id).is_some_and(is_recent)
}

#[test]
fn layout_is_frozen() {
    // Created unattended at 2^24 ms.
    let id = 0xffff_ffff_ffff_ffff_c1d0_1800_0100_0000;
    let untagged = id ^ 1 << 63;
    for (id, age_minutes, expected) in [
        (id, 59, true),
        (id, 60, false),
        (id, -1, true),
        (id, -60, false),
        (id ^ UNATTENDED, 0, false),
        (untagged, 0, false),
    ] {
        let now_ms = (1_u64 << 24).saturating_add_signed(age_minutes * 60_000);
        assert_eq!(is_on_probation(id, now_ms), expected, "{id:x} at {age_minutes}");
    }
    let new = generate(ClusterOrigin::Operator);
    assert!(is_older(untagged, id) && is_older(id, new) && !is_older(new, id) && !is_older(id, id));
}
