//! Writes an HdrHistogram interval log with one histogram per second and request type, for
//! HistogramLogProcessor and plotting tools. Histograms are deflate-compressed because some readers
//! support no other encoding.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use hdrhistogram::serialization::V2DeflateSerializer;
use hdrhistogram::serialization::interval_log::{IntervalLogWriterBuilder, Tag};
use hearth_workload::load::Samples;

use crate::support::failure::Failure;

/// The interval log of one run.
pub(super) struct HdrLog {
    path: PathBuf,
    file: BufWriter<File>,
    serializer: V2DeflateSerializer,
}

impl HdrLog {
    /// Creates an empty log, truncating any existing file.
    pub(super) fn create(path: &Path) -> Result<Self, Failure> {
        let write_error =
            |error| Failure::Failed(format!("cannot write {}: {error}", path.display()));
        let file = BufWriter::new(File::create(path).map_err(write_error)?);
        let mut log = Self {
            path: path.to_owned(),
            file,
            serializer: V2DeflateSerializer::new(),
        };
        let started = SystemTime::now();
        let mut header = IntervalLogWriterBuilder::new();
        header.add_comment("Latencies in nanoseconds");
        header.with_start_time(started).with_base_time(started);
        header
            .begin_log_with(&mut log.file, &mut log.serializer)
            .map_err(write_error)?;
        Ok(log)
    }

    /// Appends the samples of one interval. `start_offset` is relative to the start of the
    /// measurement.
    pub(super) fn write(
        &mut self,
        samples: &Samples,
        names: &[&str],
        start_offset: Duration,
        duration: Duration,
    ) -> Result<(), Failure> {
        let Self {
            path,
            file,
            serializer,
        } = self;
        let mut lines = IntervalLogWriterBuilder::new().begin_log_with(file, serializer);
        let written = lines
            .as_mut()
            .map_err(|error| error.to_string())
            .and_then(|lines| {
                let mut non_empty = samples
                    .latency
                    .iter()
                    .zip(names)
                    .filter(|(latency, _)| !latency.is_empty());
                non_empty
                    .try_for_each(|(latency, name)| {
                        lines.write_histogram(latency, start_offset, duration, Tag::new(name))
                    })
                    .map_err(|error| error.to_string())
            });
        drop(lines);
        let written = written.and_then(|()| file.flush().map_err(|error| error.to_string()));
        written
            .map_err(|error| Failure::Failed(format!("cannot write {}: {error}", path.display())))
    }
}
