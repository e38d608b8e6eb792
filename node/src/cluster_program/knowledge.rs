//! What one node knows of its cluster's program, and the rules by which that changes.

use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

/// Time for which a member counts the program of a compute-only node after its last report.
const COMPUTE_ONLY_EXPIRY: Duration = Duration::from_secs(15);

/// The cluster's program. Of two records, the greater is valid.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Record {
    version: u64,
    /// `None` for the bundled program.
    path: Option<String>,
}

/// The contents of a member's file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Stored {
    record: Record,
    /// Whether this member has had a path since the cluster last ran the bundled program. Only such a
    /// member shows that the setting was removed, and not just never copied.
    had_path: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Role {
    /// A member whose store is not open yet.
    Starting,
    Member,
    ComputeOnly,
}

/// The request and the response of an exchange between two nodes.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Report {
    role: Role,
    /// The sender's own `compute.local_program_path`.
    path: Option<String>,
    record: Record,
    /// The path of a compute-only node that has reported to the sender.
    compute_only_path: Option<String>,
}

#[derive(Debug)]
pub(super) struct Knowledge {
    role: Role,
    path: Option<String>,
    pub(super) stored: Stored,
    /// A compute-only node has no disk from which to withdraw its path later, so that is not recorded.
    compute_only: Option<(String, Instant)>,
    /// Whether an absent path means that the cluster has none.
    pub(super) is_informed: bool,
}

impl Knowledge {
    pub(super) fn new(role: Role, path: Option<String>) -> Self {
        Self { role, path, stored: Stored::default(), compute_only: None, is_informed: false }
    }

    /// Returns the path of the program that the cluster runs instead of the bundled one.
    pub(super) fn cluster_path(&self) -> Option<&str> {
        self.stored.record.path.as_deref().or_else(|| self.compute_only_path())
    }

    pub(super) fn is_bundled(&self) -> bool {
        self.path.is_none()
    }

    pub(super) fn permits_bundled(&self) -> bool {
        self.is_informed && self.cluster_path().is_none()
    }

    fn compute_only_path(&self) -> Option<&str> {
        let (path, reported_at) = self.compute_only.as_ref()?;
        (self.role != Role::Member || reported_at.elapsed() < COMPUTE_ONLY_EXPIRY).then_some(path)
    }

    pub(super) fn report(&self) -> Report {
        Report {
            role: self.role,
            path: self.path.clone(),
            record: self.stored.record.clone(),
            compute_only_path: self.compute_only_path().map(str::to_owned),
        }
    }

    /// Becomes a member with the contents of its file.
    pub(super) fn open(&mut self, Stored { record, had_path }: Stored) {
        (self.role, self.stored.had_path) = (Role::Member, had_path);
        self.merge(&record);
    }

    pub(super) fn learn(&mut self, report: &Report) {
        let stamp = |path: &Option<String>| Some((path.clone()?, Instant::now()));
        match report.role {
            Role::Member => {
                self.is_informed = true;
                self.merge(&report.record);
                if self.role != Role::Member {
                    self.compute_only = stamp(&report.compute_only_path);
                }
            }
            Role::ComputeOnly if report.path.is_some() => self.compute_only = stamp(&report.path),
            Role::ComputeOnly | Role::Starting => {}
        }
    }

    /// Records a finished change of the program, given a report from every other member.
    pub(super) fn conclude(&mut self, others: &[Report]) {
        self.is_informed = true;
        let is_unanimous = others.iter().all(|other| other.path == self.path);
        if is_unanimous && self.stored.had_path && self.stored.record.path != self.path {
            self.record_own_path();
        }
    }

    fn merge(&mut self, record: &Record) {
        if *record > self.stored.record {
            self.stored.record = record.clone();
        }
        if self.role == Role::Member {
            let is_bundled = self.stored.record.path.is_none();
            self.stored.had_path = self.path.is_some() || (self.stored.had_path && !is_bundled);
            if is_bundled && self.path.is_some() {
                self.record_own_path();
            }
        }
    }

    fn record_own_path(&mut self) {
        let version = self.stored.record.version.saturating_add(1);
        let record = Record { version, path: self.path.clone() };
        self.stored = Stored { record, had_path: self.path.is_some() };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(path: Option<&str>, stored: &Stored) -> Knowledge {
        let mut node = Knowledge::new(Role::Starting, path.map(str::to_owned));
        node.open(stored.clone());
        node
    }

    /// Lets all `members` hear each other, and returns the path on which they agree.
    fn settle(members: &mut [Knowledge]) -> Option<String> {
        for index in (0..members.len()).cycle().take(3 * members.len()) {
            let mut others = Vec::from_iter(members.iter().map(Knowledge::report));
            others.remove(index);
            others.iter().for_each(|report| members[index].learn(report));
            members[index].conclude(&others);
        }
        assert!(members.iter().all(|it| it.cluster_path() == members[0].cluster_path()));
        members[0].cluster_path().map(str::to_owned)
    }

    #[test]
    fn rolling_restarts_change_the_program_in_every_direction() {
        let mut members = [0; 3].map(|_| member(None, &Stored::default()));
        assert_eq!(settle(&mut members), None);
        assert_eq!(members[0].stored, Stored::default(), "a default cluster needs no file");
        for (path, meanwhile) in [(Some("/a"), "/a"), (Some("/b"), "/a"), (None, "/b")] {
            for index in 0..3 {
                members[index] = member(path, &members[index].stored);
                let expected = if index < 2 { Some(meanwhile) } else { path };
                assert_eq!(settle(&mut members).as_deref(), expected, "{path:?} on {index}");
            }
        }
        assert!(members.iter().all(|it| !it.stored.had_path));
    }

    #[test]
    fn members_that_never_had_the_setting_do_not_return_to_the_bundled_program() {
        let mut members = [Some("/a"), None, None].map(|path| member(path, &Stored::default()));
        settle(&mut members);
        assert_eq!(settle(&mut members[1..]).as_deref(), Some("/a"));
        assert_eq!(member(None, &members[1].stored).cluster_path(), Some("/a"));
    }

    #[test]
    fn path_of_a_compute_only_node_counts_while_it_reports() {
        let mut node = member(None, &Stored::default());
        node.learn(&Knowledge::new(Role::Starting, Some("/never-joined".into())).report());
        assert_eq!(node.cluster_path(), None);
        node.learn(&Knowledge::new(Role::ComputeOnly, Some("/a".into())).report());
        let mut other = Knowledge::new(Role::ComputeOnly, None);
        other.learn(&node.report());
        assert_eq!([node.cluster_path(), other.cluster_path()], [Some("/a"); 2]);
        node.compute_only.as_mut().unwrap().1 -= COMPUTE_ONLY_EXPIRY;
        other.learn(&node.report());
        assert_eq!([node.cluster_path(), other.cluster_path()], [None; 2]);
    }
}
