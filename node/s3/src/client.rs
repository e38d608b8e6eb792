//! The client for a bucket.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use object_store::aws::{AmazonS3, AmazonS3Builder};
use object_store::path::Path;
use object_store::{
    GetOptions, MultipartUpload, ObjectMeta, ObjectStore, ObjectStoreExt, PutPayloadMut,
    RetryConfig,
};

use crate::listing::{Entry, NO_BACKUP_MESSAGE, newest_backup};

const SCHEME: &str = "s3://";

/// S3 allows 10,000 parts per object, which limits a backup to 78 GiB.
const PART_BYTES: usize = 8 << 20;
/// The library's default, 10 retries within 3 minutes, would hide a wrong endpoint for too long.
const RETRIES_MAX: usize = 4;
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);

/// A failed operation. The message is one line that includes the URL and a remedy.
#[derive(Debug, thiserror::Error)]
#[error("cannot {action} {url}: {reason}")]
pub struct Error {
    action: &'static str,
    url: Url,
    reason: String,
}

/// `s3://BUCKET/KEY`, where the key names an object or a directory-like prefix and may be empty.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Url {
    bucket: String,
    key: Path,
}

impl FromStr for Url {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let expected = || "expected s3://BUCKET/KEY".to_owned();
        let rest = text.strip_prefix(SCHEME).ok_or_else(expected)?;
        let (bucket, key) = rest.split_once('/').unwrap_or((rest, ""));
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
        if bucket.is_empty() || !bucket.chars().all(is_allowed) {
            return Err(format!(
                "{}. Set the endpoint and credentials with AWS_* variables",
                expected()
            ));
        }
        let key = Path::parse(key).map_err(|error| format!("{}: {error}", expected()))?;
        Ok(Self { bucket: bucket.to_owned(), key })
    }
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{SCHEME}{}/{}", self.bucket, self.key)
    }
}

impl Url {
    fn error(&self, action: &'static str, error: &object_store::Error) -> Error {
        let cause =
            std::iter::successors(Some(error as &dyn std::error::Error), |error| error.source());
        let cause = cause.last().map(ToString::to_string).unwrap_or_default();
        // S3 responds with an XML document, of which the code is the useful part.
        let code = cause.split_once("<Code>").and_then(|(_, rest)| rest.split_once("</Code>"));
        let cause =
            code.map_or(cause.as_str(), |(code, _)| code).split_whitespace().collect::<Vec<_>>();
        let remedy = match error {
            object_store::Error::NotFound { .. } => "Check the bucket and the key",
            object_store::Error::Precondition { .. } => {
                "The object was replaced during the download. Try again"
            }
            _ => {
                "Check AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and AWS_ENDPOINT_URL \
                 (an http:// endpoint also needs AWS_ALLOW_HTTP=true)"
            }
        };
        let reason = format!("{}. {remedy}", cause.join(" ").trim_end_matches(':'));
        Error { action, url: self.clone(), reason }
    }
}

/// An object or prefix, with a client for its bucket. All operations need a Tokio runtime.
#[derive(Debug, Clone)]
pub struct Location {
    store: Arc<AmazonS3>,
    url: Url,
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.url.fmt(f)
    }
}

impl Location {
    /// Configures a client from the environment. Sends no request.
    ///
    /// # Errors
    /// An `AWS_*` variable is invalid, or the system has no CA certificates.
    pub fn new(url: &Url) -> Result<Self, Error> {
        #[allow(
            deprecated,
            reason = "ring is missing only ML-KEM: see raft/src/transport/socket/tls/mod.rs"
        )]
        // reqwest uses the process-wide provider. This fails only if an earlier call installed it.
        drop(rustls::crypto::ring::default_provider().install_default());
        let retry = RetryConfig {
            max_retries: RETRIES_MAX,
            retry_timeout: RETRY_TIMEOUT,
            ..RetryConfig::default()
        };
        let store =
            AmazonS3Builder::from_env().with_bucket_name(&url.bucket).with_retry(retry).build();
        let store = store.map_err(|error| url.error("configure access to", &error))?;
        Ok(Self { store: Arc::new(store), url: url.clone() })
    }

    /// Returns the object `name` under this prefix.
    #[must_use]
    pub fn join(&self, name: &str) -> Self {
        let url = Url { bucket: self.url.bucket.clone(), key: self.url.key.clone().join(name) };
        Self { store: Arc::clone(&self.store), url }
    }

    /// Lists the objects directly under this prefix.
    ///
    /// # Errors
    /// Fails if the server is unreachable or rejects the request, as do the other operations.
    pub async fn list(&self) -> Result<Vec<Entry>, Error> {
        let listed = self.store.list_with_delimiter(Some(&self.url.key)).await;
        let objects = listed.map_err(|error| self.url.error("list", &error))?.objects.into_iter();
        let entry = |object: ObjectMeta| Entry {
            name: object.location.filename().unwrap_or_default().to_owned(),
            modified: object.last_modified.into(),
            bytes: object.size,
        };
        Ok(objects.map(entry).collect())
    }

    /// Deletes the object. Succeeds if it does not exist.
    pub async fn delete(&self) -> Result<(), Error> {
        match self.store.delete(&self.url.key).await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(self.url.error("delete", &error)),
        }
    }

    /// Reads the first `bytes` of the object. Returns `None` if there is no such object.
    pub async fn read_head(&self, bytes: u64) -> Result<Option<Bytes>, Error> {
        if bytes == 0 {
            return Ok(Some(Bytes::new()));
        }
        match self.store.get_range(&self.url.key, 0..bytes).await {
            Ok(head) => Ok(Some(head)),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(self.url.error("read", &error)),
        }
    }

    /// Starts a download. Returns `None` if there is no such object.
    pub async fn start_download(&self) -> Result<Option<Download>, Error> {
        if self.url.key.as_ref().is_empty() {
            return Ok(None);
        }
        match self.store.head(&self.url.key).await {
            Ok(object) => Ok(Some(Download { location: self.clone(), object, offset: 0 })),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(self.url.error("read", &error)),
        }
    }

    /// Starts downloading this object or, if this is a prefix, the newest scheduled backup under
    /// it.
    pub async fn download_backup(&self) -> Result<Download, Error> {
        if let Some(download) = self.start_download().await? {
            return Ok(download);
        }
        let error = |reason| Error { action: "read", url: self.url.clone(), reason };
        let name = newest_backup(self.list().await?).map_err(error)?;
        self.join(&name).start_download().await?.ok_or_else(|| error(NO_BACKUP_MESSAGE.to_owned()))
    }

    /// Starts an upload. The object appears, or is replaced, only when [`Upload::finish`] succeeds.
    pub async fn start_upload(&self) -> Result<Upload, Error> {
        if self.url.key.as_ref().is_empty() {
            let reason = "the URL has no key. Add an object name".to_owned();
            return Err(Error { action: "write", url: self.url.clone(), reason });
        }
        let parts = self.store.put_multipart(&self.url.key).await;
        let parts = parts.map_err(|error| self.url.error("write", &error))?;
        Ok(Upload { url: self.url.clone(), multipart: parts, current_part: PutPayloadMut::new() })
    }
}

/// A download in progress. It fails if the object is replaced before it completes.
#[derive(Debug)]
pub struct Download {
    location: Location,
    object: ObjectMeta,
    offset: u64,
}

impl Download {
    /// Returns the URL of the object.
    pub fn url(&self) -> &Url {
        &self.location.url
    }

    /// Returns the next part, or `None` at the end.
    pub async fn next_part(&mut self) -> Result<Option<Bytes>, Error> {
        let range = self.offset..self.object.size.min(self.offset + PART_BYTES as u64);
        if range.is_empty() {
            return Ok(None);
        }
        let Location { store, url } = &self.location;
        let if_match = self.object.e_tag.clone();
        let options =
            GetOptions { if_match, range: Some(range.clone().into()), ..GetOptions::default() };
        let part = async { store.get_opts(&url.key, options).await?.bytes().await };
        let part = part.await.map_err(|error| url.error("read", &error))?;
        self.offset = range.end;
        Ok(Some(part))
    }
}

/// A multipart upload in progress.
#[derive(Debug)]
pub struct Upload {
    url: Url,
    multipart: Box<dyn MultipartUpload>,
    current_part: PutPayloadMut,
}

impl Upload {
    /// Appends `bytes`, and sends each part when it is full.
    pub async fn write(&mut self, mut bytes: &[u8]) -> Result<(), Error> {
        while !bytes.is_empty() {
            // Some servers require all parts but the last to have the same size.
            if self.current_part.content_length() == PART_BYTES {
                self.send_part().await?;
            }
            let (head, rest) =
                bytes.split_at(bytes.len().min(PART_BYTES - self.current_part.content_length()));
            self.current_part.extend_from_slice(head);
            bytes = rest;
        }
        Ok(())
    }

    /// Sends the last part and creates the object.
    pub async fn finish(&mut self) -> Result<(), Error> {
        self.send_part().await?;
        self.multipart.complete().await.map(drop).map_err(|error| self.url.error("write", &error))
    }

    /// Deletes the parts of a failed upload, which are invisible but consume storage until deleted.
    pub async fn abort(&mut self) -> Result<(), Error> {
        self.multipart.abort().await.map_err(|error| self.url.error("abort the upload to", &error))
    }

    async fn send_part(&mut self) -> Result<(), Error> {
        let part = std::mem::take(&mut self.current_part).freeze();
        self.multipart.put_part(part).await.map_err(|error| self.url.error("write", &error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_normalised_or_rejected() {
        for (text, expected) in [
            ("s3://bucket", Some("s3://bucket/")),
            ("s3://bucket/a/b/", Some("s3://bucket/a/b")),
            ("s3://bucket/a b", Some("s3://bucket/a b")),
            ("s3://", None),
            ("s3://host:9000/bucket", None),
            ("s3://id:secret@bucket/a", None),
            ("s3://bucket/a//b", None),
            ("s3://bucket/../b", None),
            ("gs://bucket/a", None),
        ] {
            assert_eq!(
                text.parse::<Url>().ok().map(|url| url.to_string()).as_deref(),
                expected,
                "{text}"
            );
        }
    }
}
