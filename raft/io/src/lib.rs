//! The store's access to the operating system: files, the framing of their records, threads and system
//! calls. It knows nothing of what the records hold.
//!
//! Each module imports only those listed above it.
//!
//! | Module | Contents |
//! |---|---|
//! | `simulation` | the switch for deterministic simulation |
//! | `sys` | operating system calls |
//! | `headroom` | the memory that the process has left |
//! | `threads` | background threads, throttling and request coalescing |
//! | `codec` | versioned bincode encoding |
//! | `storage_error` | corruption, and the context of errors from files |
//! | `fs` | file operations that stay in the locked directory |

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests change files from outside"))]
#![allow(
    missing_docs,
    rustdoc::private_intra_doc_links,
    reason = "many items are public only for the crates above this one"
)]

pub mod codec;
pub mod fs;
pub mod headroom;
pub mod simulation;
pub mod storage_error;
pub mod sys;
pub mod threads;
