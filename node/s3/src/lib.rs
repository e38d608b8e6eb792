//! Transfers backups to and from S3-compatible object storage.
//!
//! The endpoint, region and credentials come from the standard `AWS_*` environment variables, or
//! from the instance or pod role. Uploads use parts of 8 MiB and downloads are streamed, so memory
//! use does not depend on the size of a backup. Without the feature `client`, only local directories
//! can be listed.

#[cfg(feature = "client")]
mod client;
pub mod listing;

#[cfg(feature = "client")]
pub use client::{Download, Error, Location, Upload, Url};

/// Returns whether `text` looks like a URL, valid or not, so that a mistyped URL is not treated as
/// a local path.
pub fn is_url(text: &str) -> bool {
    text.contains("://") || text.starts_with("s3:") || text.starts_with("S3:")
}
