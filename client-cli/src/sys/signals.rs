//! Signal handling for a process that wraps a command.
//!
//! Tokio's handlers do not reveal the sender of a signal, and they override dispositions inherited
//! from `nohup`.

#![allow(unsafe_code, reason = "sigaction has no safe wrapper")]

use std::ffi::{c_int, c_void};
use std::os::unix::net::UnixStream;
use std::sync::OnceLock;
use std::{io, mem, ptr};

use rustix::process::{Signal, getpid, kill_process};
use tokio::io::AsyncReadExt;

const FORWARDED: [Signal; 7] = [
    Signal::HUP,
    Signal::INT,
    Signal::QUIT,
    Signal::TERM,
    Signal::USR1,
    Signal::USR2,
    Signal::ALARM,
];
/// Set in the byte that the handler writes if the kernel generated the signal.
const FROM_KERNEL: u8 = 0x80;

static HANDLER_SOCKET: OnceLock<UnixStream> = OnceLock::new();

/// A signal that this process received.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Received {
    pub(crate) signal: Signal,
    /// Whether a key such as Ctrl-C sent the signal to the whole foreground process group.
    pub(crate) from_keyboard: bool,
}

/// The stream of signals to forward to a command.
pub(crate) struct Signals(tokio::net::UnixStream);

impl Signals {
    /// Installs the handlers, once per process. Ignored signals stay ignored, so that children
    /// inherit that.
    pub(crate) fn install() -> io::Result<Self> {
        let (reader, writer) = UnixStream::pair()?;
        reader.set_nonblocking(true)?;
        writer.set_nonblocking(true)?;
        HANDLER_SOCKET
            .set(writer)
            .map_err(|_| io::Error::other("signal handlers are already installed"))?;
        for signal in FORWARDED {
            if disposition(signal, None)? != libc::SIG_IGN {
                disposition(signal, Some(handler as *const () as libc::sighandler_t))?;
            }
        }
        // Exit statuses would be discarded if the parent left SIGCHLD ignored.
        if disposition(Signal::CHILD, None)? == libc::SIG_IGN {
            disposition(Signal::CHILD, Some(libc::SIG_DFL))?;
        }
        tokio::net::UnixStream::from_std(reader).map(Self)
    }

    /// Waits for the next signal. Cancel safe.
    pub(crate) async fn next(&mut self) -> io::Result<Received> {
        let byte = self.0.read_u8().await?;
        let signal = Signal::from_named_raw((byte & !FROM_KERNEL).into())
            .ok_or(io::ErrorKind::InvalidData)?;
        let from_keyboard =
            byte & FROM_KERNEL != 0 && [Signal::INT, Signal::QUIT].contains(&signal);
        Ok(Received { signal, from_keyboard })
    }
}

/// Ignores every signal that [`Signals`] would report.
pub(crate) fn ignore_forwarded() -> io::Result<()> {
    FORWARDED.into_iter().try_for_each(|signal| disposition(signal, Some(libc::SIG_IGN)).map(drop))
}

/// Takes the default action of `signal`. Returns if this process is PID 1, which is immune to it.
pub(crate) fn raise_default(signal: Signal) -> io::Result<()> {
    disposition(signal, Some(libc::SIG_DFL))?;
    Ok(kill_process(getpid(), signal)?)
}

/// Returns the current disposition of `signal`, and replaces it with `new` if given.
fn disposition(signal: Signal, new: Option<libc::sighandler_t>) -> io::Result<libc::sighandler_t> {
    // SAFETY: all zeros is a valid `sigaction` with an empty mask.
    let (mut action, mut previous): (libc::sigaction, libc::sigaction) = unsafe { mem::zeroed() };
    action.sa_sigaction = new.unwrap_or(libc::SIG_DFL);
    if ![libc::SIG_DFL, libc::SIG_IGN].contains(&action.sa_sigaction) {
        action.sa_flags = libc::SA_SIGINFO | libc::SA_RESTART;
    }
    let action = if new.is_some() { &raw const action } else { ptr::null() };
    // SAFETY: the pointers are valid or null, and `handler` is async-signal-safe.
    match unsafe { libc::sigaction(signal.as_raw(), action, &raw mut previous) } {
        0 => Ok(previous.sa_sigaction),
        _ => Err(io::Error::last_os_error()),
    }
}

extern "C" fn handler(signal: c_int, info: &libc::siginfo_t, _context: *mut c_void) {
    #[cfg(target_os = "linux")]
    let from_kernel = info.si_code == libc::SI_KERNEL;
    #[cfg(not(target_os = "linux"))]
    let from_kernel = info.si_pid == 0;
    if let (Some(socket), Ok(number)) = (HANDLER_SOCKET.get(), u8::try_from(signal)) {
        // A full socket already holds hundreds of signals, and signals may coalesce.
        let _ =
            rustix::io::write(socket, &[if from_kernel { number | FROM_KERNEL } else { number }]);
    }
}
