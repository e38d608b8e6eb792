//! Further public methods of [`Store`](crate::Store), one feature per file.

pub(crate) mod admin;
pub(crate) mod idempotent_write;
#[cfg(test)]
pub(crate) mod introspection;
pub(crate) mod sessions;
pub(crate) mod verify;
pub(crate) mod watch;
