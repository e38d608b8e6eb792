//! Additional public methods of [`Store`](crate::Store), one feature per file.

mod admin;
mod idempotent_write;
#[cfg(test)]
pub(crate) mod introspection;
mod sessions;
mod verify;
mod watch;
