//! The standard input and output of a run that takes input.

use std::io;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::unix::pipe;

use crate::local_program::buffers::{BudgetExhausted, Buffer};
use crate::local_program::error::LocalProgramError;

/// Size of a read, which is the default capacity of a pipe on Linux.
const READ_BYTES: usize = 64 * 1024;

/// This process's ends of the pipes.
pub(super) struct Pipes {
    pub(super) stdin: pipe::Sender,
    pub(super) stdout: pipe::Receiver,
}

/// Writes all of `input`, or as much as the program reads, and closes the pipe.
pub(super) async fn write_input(mut stdin: pipe::Sender, input: Buffer) -> io::Result<()> {
    match stdin.write_all(input.as_ref()).await {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        result => result,
    }
}

/// Reads into `output` until every process has closed the pipe. A child of the program may still be
/// writing when the program exits.
///
/// # Errors
/// Fails if the output exceeds `bytes_max`, or the memory for it.
pub(super) async fn read_output(
    stdout: &mut pipe::Receiver,
    mut output: Buffer,
    bytes_max: usize,
) -> Result<Buffer, LocalProgramError> {
    let mut chunk = Vec::with_capacity(READ_BYTES);
    while stdout.read_buf(&mut chunk).await.map_err(LocalProgramError::ExitStatusLost)? > 0 {
        if output.as_ref().len() + chunk.len() > bytes_max {
            return Err(LocalProgramError::OutputLimit { bytes_max });
        }
        output.push(&chunk).map_err(|BudgetExhausted { bytes_max }| {
            LocalProgramError::OutputMemory { bytes_max }
        })?;
        chunk.clear();
    }
    Ok(output)
}
