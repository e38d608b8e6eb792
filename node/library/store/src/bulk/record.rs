//! The progress of a job's *steps*, which are its named calls of `for_each` and `delete`. The format is frozen.
//!
//! | Steps | Are recorded in | Since level |
//! |---|---|---|
//! | The first [`ROW_STEPS`] | The member `changes` of the job's row, which moves and ends with the job | 13 |
//! | The others | A [key](QueueKeys::steps_of) each, so that no step writes the earlier ones again | 14 |
//!
//! A worker deletes those keys once their job has ended, beginning with the bare prefix. A job that has come back
//! without it, as by a revert, has lost its progress, and runs no further step.
//!
//! **Release 0.8.0** has the same member, but no names. It continues a step by [`Entry::call`], and forgets the
//! names when it writes the member. Below level 14, it may still get the job, so all steps are in the row.

use hearthdb_model::level::LEVEL_14;
use serde::{Deserialize, Serialize};
use serde_json::value::to_raw_value;
use xxhash_rust::xxh3::xxh3_64;

use crate::queue::layout::{JobLocation, JobRow, QueueKeys};
use crate::{Code, Error, Id, Key, Result, Store, Table, Transaction};

/// The number of steps in the row. Each takes about 150 bytes, which every later one there writes again.
const ROW_STEPS: usize = 16;
/// Maximum number of steps below level 14.
const ROW_STEPS_MAX: usize = 1000;
/// Maximum size of a record. With the largest payload, the row stays valid.
const RECORD_BYTES_MAX: usize = 512 << 10;

/// Returns 48 bits, which any reader of JSON keeps exactly.
pub(super) fn hash(value: &impl Serialize) -> Result<u64> {
    Ok(xxh3_64(&serde_json::to_vec(value).map_err(Error::internal)?) >> 16)
}

/// The [hashes](hash) of the rows that a call selects.
#[derive(Clone, Copy)]
pub(super) struct Fingerprint {
    /// Of the method, the table or index, and the arguments of `within` and `equal`.
    pub(super) list: u64,
    /// Of those and all other options.
    pub(super) call: u64,
}

/// What a call has committed.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum CallProgress {
    New,
    At(Position),
    /// With the number of visited rows.
    Done(u64),
}

/// The place between two pages.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Position {
    /// The number of visited rows.
    pub(super) rows: u64,
    /// The last key of the previous page.
    pub(super) after: String,
    /// The last key of the last page. Rows beyond it were added later.
    pub(super) last: String,
    /// The lowest and highest key or index position that an `offset` or `limit` has selected. The change itself
    /// may make those select other rows.
    pub(super) window: Option<[String; 2]>,
}

/// A named call.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Step {
    name: String,
    /// See [`Fingerprint::call`].
    call: u64,
    /// Whether it continues a call without a name.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_adopted: bool,
}

impl Step {
    fn check_list(&self, fingerprint: Fingerprint) -> Result<()> {
        if self.call == fingerprint.call {
            return Ok(());
        }
        Err(refusal(format!(
            "once({:?}): an earlier attempt of this job gave that name to another list or method. Use \
             the same in each attempt, with bounds from the payload or a schedule's `job.scheduled_at()`",
            self.name
        )))
    }
}

/// A call in the job's row.
#[derive(Clone, Serialize, Deserialize)]
struct Entry {
    /// See [`Fingerprint::list`].
    list: u64,
    /// [`Fingerprint::call`], or `None` if that does not tell this call from the others.
    call: Option<u64>,
    /// `None` if release 0.8.0 has written the entry.
    #[serde(skip_serializing_if = "Option::is_none")]
    step: Option<Step>,
}

impl Entry {
    fn has_name(&self, name: &str) -> bool {
        self.step.as_ref().is_some_and(|step| step.name == name)
    }
}

/// Returns whether this is a call without a name that may have changed rows.
fn is_unnamed_work((entry, progress): &(Entry, CallProgress)) -> bool {
    entry.step.is_none() && !matches!(progress, CallProgress::New | CallProgress::Done(0))
}

/// The member `changes` of a job's row.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Record {
    /// Unused, but release 0.8.0 requires it.
    build: u64,
    calls: Vec<(Entry, CallProgress)>,
    /// The folder of the other steps. It is random, because a job's ID may be used again.
    #[serde(skip_serializing_if = "Option::is_none")]
    folder: Option<Id>,
}

impl Record {
    pub(super) fn decode(row: &JobRow) -> Result<Self> {
        let Some(json) = &row.changes else { return Ok(Self::default()) };
        serde_json::from_str(json.get()).map_err(|cause| {
            let detail = "the member `changes` of the job's row is invalid. Delete the job";
            Error::new(Code::UnexpectedValue, detail).with_cause(cause)
        })
    }

    /// Finds the step `name`, in the record with which an attempt has begun.
    pub(super) fn find(&mut self, name: &str, fingerprint: Fingerprint) -> Result<(Step, Found)> {
        for (entry, progress) in &self.calls {
            if let Some(step) = entry.step.as_ref().filter(|step| step.name == name) {
                step.check_list(fingerprint)?;
                return Ok((step.clone(), Found::Progress(progress.clone())));
            }
        }
        let mut step = Step { name: name.to_owned(), call: fingerprint.call, is_adopted: false };
        // The call that was adopted might have been this one.
        let is_rival = |(entry, _): &(Entry, CallProgress)| {
            entry.list == fingerprint.list && entry.step.as_ref().is_some_and(|it| it.is_adopted)
        };
        let unnamed = self.calls.iter_mut().filter(|call| is_unnamed_work(call) || is_rival(call));
        match &mut Vec::from_iter(unnamed)[..] {
            [] => Ok((step, self.folder.map_or(Found::Progress(CallProgress::New), Found::Folder))),
            [(entry @ Entry { step: None, .. }, progress @ CallProgress::At(_))]
                if entry.call == Some(fingerprint.call) =>
            {
                step.is_adopted = true;
                entry.step = Some(step.clone());
                Ok((step, Found::Progress(progress.clone())))
            }
            _ => Err(refusal(format!(
                "once({name:?}): Hearth 0.8.0 began this job, and recorded its calls without names, so \
                 this one might change rows twice. The member `changes` of the job's row says how far \
                 each got. Finish the work in a new job, and delete this one"
            ))),
        }
    }
}

/// What the row says about a step.
pub(super) enum Found {
    Progress(CallProgress),
    /// It may have a key there.
    Folder(Id),
}

/// Reads and writes the progress of one step.
pub(super) struct StepRecorder {
    pub(super) keys: QueueKeys<'static>,
    pub(super) job: Id,
    pub(super) step: Step,
    /// See [`Fingerprint::list`].
    pub(super) list: u64,
    /// Whether a call with `each_attempt` has preceded it, which release 0.8.0 might take for this one.
    pub(super) follows_unrecorded_call: bool,
}

impl StepRecorder {
    fn folder_key(&self, folder: Id) -> Key<()> {
        Table::<()>::new("").key(self.keys.steps_of(self.job, folder))
    }

    /// The key ends with the name, and the value has [`Fingerprint::call`].
    fn step_key(&self, folder: Id) -> Key<(u64, CallProgress)> {
        let key = self.keys.steps_of(self.job, folder) + &self.step.name;
        Table::<(u64, CallProgress)>::new("").key(key)
    }

    /// Returns what earlier attempts have committed.
    pub(super) async fn read(&self, store: &Store, found: Found) -> Result<CallProgress> {
        let folder = match found {
            Found::Progress(progress) => return Ok(progress),
            Found::Folder(folder) => folder,
        };
        let folder_key = self.folder_key(folder);
        let step_key = self.step_key(folder);
        let stored = store.read_snapshot(async move |tx| {
            if tx.get(folder_key).await?.is_some() {
                return tx.get(step_key).await;
            }
            let detail = "once: the progress of this job was deleted, so a call might change rows \
                twice. Check the rows, finish the work in a new job, and delete this one";
            Err(refusal(detail.to_owned()))
        });
        let Some((call, progress)) = stored.await? else { return Ok(CallProgress::New) };
        let fingerprint = Fingerprint { list: self.list, call };
        self.step.check_list(fingerprint).map(|()| progress)
    }

    /// Writes `progress`. `row` is the job's, as `tx` has read it: only that knows what concurrent steps have
    /// committed.
    pub(super) async fn write(
        &self,
        tx: &Transaction,
        mut row: JobRow,
        progress: CallProgress,
    ) -> Result<()> {
        let mut record = Record::decode(&row)?;
        let is_kept = |call: &_| is_unnamed_work(call) && !self.step.is_adopted;
        record.calls.retain(|call| call.0.step.is_some() || is_kept(call));
        let own = record.calls.iter().position(|(entry, _)| entry.has_name(&self.step.name));
        if let Some(own) = own {
            record.calls[own].1 = progress;
        } else if let Some(folder) = record.folder {
            tx.replace(self.step_key(folder), &(self.step.call, progress));
            return Ok(());
        } else if record.calls.len() < ROW_STEPS || tx.cluster_clock().await?.level < LEVEL_14 {
            self.add_to_row(&mut record, progress)?;
        } else {
            let folder = *record.folder.insert(Id::new());
            tx.replace(self.folder_key(folder), &());
            tx.replace(self.step_key(folder), &(self.step.call, progress));
        }
        let json = to_raw_value(&record).map_err(Error::internal)?;
        if json.get().len() > RECORD_BYTES_MAX {
            return Err(refusal(format!(
                "the progress in this job's row reached {} bytes; the limit is {RECORD_BYTES_MAX}. \
                 Make fewer calls at once",
                json.get().len()
            )));
        }
        row.changes = Some(json);
        tx.put_job(self.keys, JobLocation::running(self.job), row.encode()?);
        Ok(())
    }

    fn add_to_row(&self, record: &mut Record, progress: CallProgress) -> Result<()> {
        if record.calls.len() >= ROW_STEPS_MAX {
            let detail = format!(
                "once: a job can have {ROW_STEPS_MAX} names below feature level {LEVEL_14}. Run `hearth \
                 cluster upgrade --commit`, and its next attempt continues"
            );
            return Err(Error::new(Code::LevelTooLow, detail));
        }
        let mut is_distinct = !self.follows_unrecorded_call;
        for (other, _) in &mut record.calls {
            if other.step.as_ref().is_some_and(|other| other.call == self.step.call) {
                other.call = None;
                is_distinct = false;
            }
        }
        let call = is_distinct.then_some(self.step.call);
        record
            .calls
            .push((Entry { list: self.list, call, step: Some(self.step.clone()) }, progress));
        Ok(())
    }
}

pub(super) fn refusal(detail: String) -> Error {
    Error::new(Code::InvalidBody, detail).misuse()
}

#[cfg(test)]
mod tests {
    use super::*;

    const AT: &str = r#"{"at":{"rows":9,"after":"a/1","last":"a/2","window":["b","c"]}}"#;

    #[test]
    fn the_format_is_frozen() {
        let json = concat!(
            r#"{"build":0,"calls":[[{"list":2,"call":3,"step":{"name":"a","call":3}},{"done":5}],"#,
            r#"[{"list":6,"call":null,"step":{"name":"b","call":7,"is_adopted":true}},"#,
            r#"{"at":{"rows":9,"after":"a/1","last":"a/2","window":["b","c"]}}]],"#,
            r#""folder":"019b0000-0000-7000-8000-000000000001"}"#
        );
        let record: Record = serde_json::from_str(json).unwrap();
        assert_eq!(serde_json::to_string(&record).unwrap(), json);
    }

    /// The two hashes of a call, and its progress.
    type Call = (u64, &'static str, &'static str);

    /// Returns the record that release 0.8.0 has for `calls`.
    fn unnamed(calls: &[Call]) -> Record {
        let entry =
            |(list, call, at): &Call| format!(r#"[{{"list":{list},"call":{call},"site":4}},{at}]"#);
        let calls = Vec::from_iter(calls.iter().map(entry)).join(",");
        serde_json::from_str(&format!(r#"{{"build":1,"calls":[{calls}]}}"#)).unwrap()
    }

    fn outcome(record: &mut Record, name: &str, list: u64, call: u64) -> &'static str {
        match record.find(name, Fingerprint { list, call }) {
            Ok((_, Found::Progress(CallProgress::New))) => "new",
            Ok((_, Found::Progress(CallProgress::At(_)))) => "continued",
            Ok(_) => "skipped",
            Err(_) => "refused",
        }
    }

    #[test]
    fn a_name_continues_only_the_sole_and_unfinished_call_of_0_8_0() {
        let done = r#"{"done":5}"#;
        let cases: [(&[Call], &str); 9] = [
            (&[(1, "2", AT)], "continued"),
            (&[(7, "8", r#"{"done":0}"#), (1, "2", AT)], "continued"),
            (&[(1, "2", r#""new""#)], "new"),
            (&[(1, "2", done)], "refused"),
            (&[(1, "3", AT)], "refused"),
            (&[(7, "8", AT)], "refused"),
            (&[(7, "8", done)], "refused"),
            (&[(1, "null", AT)], "refused"),
            (&[(1, "2", done), (1, "2", AT)], "refused"),
        ];
        for (calls, expected) in cases {
            assert_eq!(outcome(&mut unnamed(calls), "a", 1, 2), expected, "{calls:?}");
        }

        let mut record = unnamed(&[(1, "2", AT)]);
        assert_eq!(outcome(&mut record, "a", 1, 2), "continued");
        assert_eq!(outcome(&mut record, "b", 1, 2), "refused");
        assert_eq!(outcome(&mut record, "c", 7, 8), "new");
    }
}
