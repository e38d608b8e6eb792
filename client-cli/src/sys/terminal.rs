//! The password prompt.

use std::fs::File;
use std::io::{self, IsTerminal, Read, Write};

use rustix::process::Signal;
use rustix::termios::{LocalModes, OptionalActions, SpecialCodeIndex, tcgetattr, tcsetattr};

use super::signals::raise_default;

/// A terminal delivers no longer line.
const LINE_BYTES_MAX: usize = 4096;

/// Reads a line from the terminal without echo. Leaves stdin alone, because it may carry a value.
pub(crate) fn read_password(prompt: &str) -> io::Result<String> {
    if !io::stdin().is_terminal() && !io::stderr().is_terminal() {
        return Err(io::Error::other("there is no terminal"));
    }
    let mut terminal = File::options().read(true).write(true).open("/dev/tty")?;
    let original = tcgetattr(&terminal)?;
    let mut silent = original.clone();
    silent.local_modes.remove(LocalModes::ECHO | LocalModes::ISIG);
    silent.local_modes.insert(LocalModes::ICANON);
    // Ctrl-C ends the line instead of the process, so that the echo is restored first.
    let interrupt = original.special_codes[SpecialCodeIndex::VINTR];
    silent.special_codes[SpecialCodeIndex::VEOL] = interrupt;
    tcsetattr(&terminal, OptionalActions::Now, &silent)?;
    let mut line = vec![0; LINE_BYTES_MAX];
    let read = write!(terminal, "{prompt}").and_then(|()| terminal.read(&mut line));
    tcsetattr(&terminal, OptionalActions::Now, &original)?;
    writeln!(terminal)?;
    line.truncate(read?);
    match line.pop() {
        Some(b'\n') => String::from_utf8(line).map_err(io::Error::other),
        Some(last) if last == interrupt => {
            raise_default(Signal::INT)?;
            Err(io::ErrorKind::Interrupted.into())
        }
        _ => Err(io::ErrorKind::UnexpectedEof.into()),
    }
}
