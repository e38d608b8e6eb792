//! A batch of commands: the payload of one Raft entry.
//!
//! Raft has a fixed cost per entry on every node, so the commands that are proposed together share
//! one. They are applied in order, and each has its own result. A batch is not a transaction.
//!
//! Layout: one or more commands, each preceded by its length as a little-endian `u32`.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use hearthdb_io::codec::CodecError;
use parking_lot::Mutex;

use crate::command::{CLOCK_RANGE, Command, DecodedCommand, QUOTA_RANGE};

const LENGTH_BYTES: usize = size_of::<u32>();

/// One or more encoded commands in a single buffer. Cheap to clone.
#[derive(Clone)]
pub struct CommandBatch {
    /// Invariant: exactly `len` length-prefixed commands, each with a valid header.
    bytes: Bytes,
    len: usize,
    /// On the leader, the commands as it has decoded them to validate them, until they are applied.
    decoded: Option<Arc<Mutex<Option<Vec<DecodedCommand>>>>>,
}

impl CommandBatch {
    /// Stands for a batch that has not been read from the log yet. It is never stored or applied.
    pub const UNREAD: Self = Self { bytes: Bytes::new(), len: 0, decoded: None };

    /// Copies `commands`, of which there must be at least one, into a batch. Sets the leader's
    /// clock (milliseconds since the Unix epoch) and data quota in each copy. `decoded` has the
    /// contents of each command.
    pub fn stamped(
        commands: &[Command],
        mut decoded: Vec<DecodedCommand>,
        clock_ms: u64,
        data_bytes_max: u64,
    ) -> Self {
        assert_eq!(commands.len(), decoded.len());
        let batch = Self::build(commands, |command| {
            command[CLOCK_RANGE].copy_from_slice(&clock_ms.to_le_bytes());
            command[QUOTA_RANGE].copy_from_slice(&data_bytes_max.to_le_bytes());
        });
        for command in &mut decoded {
            command.clock_ms = clock_ms;
            command.data_bytes_max = data_bytes_max;
        }
        Self { decoded: Some(Arc::new(Mutex::new(Some(decoded)))), ..batch }
    }

    fn build(commands: &[Command], edit: impl Fn(&mut [u8])) -> Self {
        assert!(!commands.is_empty(), "a batch must not be empty");
        let mut bytes = Vec::with_capacity(commands.iter().map(Self::framed_bytes).sum());
        for Command(command) in commands {
            // The record limit keeps a command far below 4 GiB.
            let length = u32::try_from(command.len()).unwrap_or(u32::MAX);
            bytes.extend_from_slice(&length.to_le_bytes());
            let start = bytes.len();
            bytes.extend_from_slice(command);
            edit(&mut bytes[start..]);
        }
        Self { bytes: bytes.into(), len: commands.len(), decoded: None }
    }

    /// Returns the number of bytes that `command` occupies in a batch.
    pub fn framed_bytes(command: &Command) -> usize {
        LENGTH_BYTES + command.0.len()
    }

    /// Wraps bytes from the log or a peer.
    ///
    /// # Errors
    /// Returns a [`CodecError`] if the batch is empty or truncated, or a command has no valid
    /// header.
    pub fn from_bytes(bytes: Bytes) -> Result<Self, CodecError> {
        let what = "command batch";
        if bytes.is_empty() {
            return Err(CodecError::Empty { what });
        }
        let (mut rest, mut len) = (&bytes[..], 0);
        while !rest.is_empty() {
            let command = take_command(&mut rest).ok_or_else(|| CodecError::Malformed {
                what,
                source: Box::new(bincode::ErrorKind::Custom(format!("command {len} is truncated"))),
            })?;
            Command::check_header(command)?;
            len += 1;
        }
        Ok(Self { bytes, len, decoded: None })
    }

    /// Returns the commands in order. They share the batch's memory.
    pub fn commands(&self) -> impl Iterator<Item = Command> {
        let mut rest = &self.bytes[..];
        std::iter::from_fn(move || Some(Command(self.bytes.slice_ref(take_command(&mut rest)?))))
    }

    /// Returns the contents of the commands. Fails like [`Command::decode`].
    pub fn decode(&self) -> Result<Vec<DecodedCommand>, CodecError> {
        if let Some(decoded) = self.decoded.as_ref().and_then(|decoded| decoded.lock().take()) {
            return Ok(decoded);
        }
        let mut decoded = Vec::with_capacity(self.len);
        for command in self.commands() {
            decoded.push(command.decode()?);
        }
        Ok(decoded)
    }

    /// Returns the number of commands, which is at least 1.
    #[allow(clippy::len_without_is_empty, reason = "no caller needs it")]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns the encoded form.
    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }
}

/// Removes the first command from `bytes`. Returns `None` if there is no complete one.
fn take_command<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (length, rest) = bytes.split_first_chunk::<LENGTH_BYTES>()?;
    let (command, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
    *bytes = rest;
    Some(command)
}

/// Keeps the clock and the quota of each command. There must be at least one.
impl From<&[Command]> for CommandBatch {
    fn from(commands: &[Command]) -> Self {
        Self::build(commands, |_| {})
    }
}

impl From<Command> for CommandBatch {
    fn from(command: Command) -> Self {
        Self::from(&[command][..])
    }
}

impl PartialEq for CommandBatch {
    fn eq(&self, other: &Self) -> bool {
        self.bytes == other.bytes
    }
}

impl Eq for CommandBatch {}

impl fmt::Debug for CommandBatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "CommandBatch({self})")
    }
}

/// Prints only sizes, because keys and values are user data and must not be logged.
impl fmt::Display for CommandBatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} commands, {} bytes", self.len, self.bytes.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::op::Op;

    fn commands() -> [Command; 3] {
        ["a", "bb", "ccc"].map(|key| Command::encode(&Op::delete(key)).unwrap())
    }

    #[test]
    fn stamps_each_command_and_round_trips() {
        let checked = commands().map(|command| command.check().unwrap().1);
        let batch = CommandBatch::stamped(&commands(), checked.into(), 77, 88);
        let read = CommandBatch::from_bytes(batch.bytes().clone()).unwrap();
        assert_eq!((&read, read.len()), (&batch, 3));
        for source in ["the leader's contents", "the bytes"] {
            assert_eq!(batch.decode().unwrap(), read.decode().unwrap(), "{source}");
        }
        assert_eq!(
            read.commands().collect::<Vec<_>>(),
            commands().map(|command| command.with_clock(77).with_quota(88))
        );
    }

    #[test]
    fn accepts_only_whole_commands() {
        let bytes = CommandBatch::from(&commands()[..]).bytes().clone();
        let accepted: Vec<usize> = (0..=bytes.len())
            .filter_map(|cut| CommandBatch::from_bytes(bytes.slice(..cut)).ok())
            .map(|batch| batch.len())
            .collect();
        assert_eq!(accepted, [1, 2, 3]);
        for headerless in [&[0, 0, 0, 0][..], &[1, 0, 0, 0, 4], &[255; 40]] {
            CommandBatch::from_bytes(Bytes::copy_from_slice(headerless)).unwrap_err();
        }
    }
}
