//! Buffered reads of the frames in the value log.

use std::io;

use hearthdb_io::codec::{self, FRAME_HEADER_BYTES};
use hearthdb_io::storage_error::corruption;
use serde::Deserialize;

use crate::value_log::ValueLog;
use crate::value_log::segment::OpenFile;

/// Size of a read after a jump. It covers a typical change, and little of the value after it.
const WINDOW_BYTES_MIN: usize = 512;
/// The size of a read doubles up to this one while each continues the previous.
const WINDOW_BYTES_MAX: usize = 64 << 10;

/// Reads frames at given addresses. Blocks on disk I/O.
pub struct FrameReader<'a> {
    log: &'a ValueLog,
    /// Unverified bytes from `window_address` on.
    window: Vec<u8>,
    window_address: u64,
    open_file: OpenFile,
}

impl<'a> FrameReader<'a> {
    pub fn new(log: &'a ValueLog) -> Self {
        Self { log, window: Vec::new(), window_address: 0, open_file: OpenFile::default() }
    }

    /// Verifies and decodes the frame at `address`, with one retry. Also returns the address after
    /// the frame.
    ///
    /// # Errors
    /// Reports corruption, naming the file, if the frame is corrupt. Other errors come from the
    /// file system. Either marks the file as suspect.
    pub fn read<'b, T: Deserialize<'b>>(&'b mut self, address: u64) -> io::Result<(T, u64)> {
        let log = self.log;
        let report = |error| match log.segment_at(address) {
            Some(segment) => segment.report_damage(address, error),
            None => error,
        };
        let frame_bytes = self.load(address).or_else(|_| {
            *self = Self::new(log);
            self.load(address)
        });
        let frame_bytes = frame_bytes.map_err(report)?;
        let frame = self.bytes_at(address, frame_bytes)?;
        let invalid = || corruption_error(log, address, "the change's checksum does not match");
        let record = codec::decode_frame(frame, address).ok_or_else(|| report(invalid()))?;
        Ok((record, address + frame_bytes as u64))
    }

    /// Reads the frame at `address` into the window, and returns its size.
    fn load(&mut self, address: u64) -> io::Result<usize> {
        let log = self.log;
        let invalid = || corruption_error(log, address, "the change's length is invalid");
        let header = self.bytes_at(address, FRAME_HEADER_BYTES)?;
        let frame_bytes = codec::frame_bytes(header).ok_or_else(invalid)?;
        if self.bytes_at(address, frame_bytes)?.len() == frame_bytes {
            Ok(frame_bytes)
        } else {
            Err(invalid())
        }
    }

    /// Returns `bytes` bytes from `address` on, or fewer if the segment ends before.
    fn bytes_at(&mut self, address: u64, bytes: usize) -> io::Result<&[u8]> {
        let offset = address.checked_sub(self.window_address);
        let offset = offset.and_then(|offset| usize::try_from(offset).ok());
        if let Some(offset) = offset.filter(|offset| offset + bytes <= self.window.len()) {
            return Ok(&self.window[offset..offset + bytes]);
        }
        let Some(segment) = self.log.segment_at(address) else {
            return Err(corruption_error(self.log, address, "the segment is missing"));
        };
        let mut window = std::mem::take(&mut self.window);
        let is_sequential = offset.is_some_and(|offset| offset <= window.len() + WINDOW_BYTES_MIN);
        let ahead = if is_sequential { 2 * window.len() } else { 0 };
        let ahead = ahead.clamp(WINDOW_BYTES_MIN, WINDOW_BYTES_MAX);
        segment.read(address, bytes.max(ahead), &mut window, &mut self.open_file)?;
        (self.window, self.window_address) = (window, address);
        Ok(&self.window[..bytes.min(self.window.len())])
    }
}

/// Returns the error for invalid bytes at `address`.
pub fn corruption_error(log: &ValueLog, address: u64, reason: &str) -> io::Error {
    match log.segment_at(address) {
        Some(segment) => segment.corruption_error(address, reason),
        None => corruption(format!("value log address {address}: {reason}")),
    }
}
