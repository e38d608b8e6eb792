//! The client for a bucket.
//!
//! Servers differ in how they treat conditions and ranges. `rclone serve s3` (1.73) ignores
//! `If-Match`, and responds to a range with 200 instead of 206, which `object_store` refuses. HTTP
//! also lets a server ignore a range. A download is therefore one request for the whole object. A
//! range only saves traffic where it works, and the client compares the ETag itself.

mod failure;
#[cfg(test)]
mod tests;

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey};
use object_store::path::Path;
use object_store::{
    ClientConfigKey, GetOptions, GetRange, GetResult, MultipartUpload, ObjectMeta, ObjectStore,
    ObjectStoreExt, PutPayloadMut, RetryConfig,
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
        self.error_with_remedy(action, error, failure::remedy(error))
    }

    fn error_with_remedy(
        &self,
        action: &'static str,
        error: &object_store::Error,
        remedy: &str,
    ) -> Error {
        Error { action, url: self.clone(), reason: format!("{}. {remedy}", failure::cause(error)) }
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
        Self::with_settings(url, AmazonS3Builder::from_env())
    }

    fn with_settings(url: &Url, mut settings: AmazonS3Builder) -> Result<Self, Error> {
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
        // A download may take hours, so the timeout applies to each wait for the server instead.
        let total_key = AmazonS3ConfigKey::Client(ClientConfigKey::Timeout);
        let read_key = AmazonS3ConfigKey::Client(ClientConfigKey::ReadTimeout);
        let timeout = settings.get_config_value(&read_key);
        if let Some(timeout) = timeout.or_else(|| settings.get_config_value(&total_key)) {
            settings = settings.with_config(read_key, timeout).with_config(total_key, "24h");
        }
        let store = settings.with_bucket_name(&url.bucket).with_retry(retry).build();
        let store = store.map_err(|error| {
            url.error_with_remedy("configure access to", &error, "Check the AWS_* variables")
        })?;
        Ok(Self { store: Arc::new(store), url: url.clone() })
    }

    /// Obtains the credentials of a role, which are then cached. As part of a request, that failure
    /// would look like one of the S3 server.
    async fn load_credentials(&self) -> Result<(), Error> {
        let remedy = "Set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or check the role of the \
            instance, task or pod";
        let loaded = self.store.credentials().get_credential().await;
        loaded
            .map(drop)
            .map_err(|error| self.url.error_with_remedy("get credentials for", &error, remedy))
    }

    /// Requests `range`, or the whole object if the server does not support ranges. The result tells
    /// which part it has.
    async fn get(&self, range: Option<GetRange>) -> object_store::Result<GetResult> {
        let options = GetOptions { range, ..GetOptions::default() };
        match self.store.get_opts(&self.url.key, options).await {
            Err(error) if failure::is_range_unsupported(&error) => {
                self.store.get(&self.url.key).await
            }
            result => result,
        }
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
        self.load_credentials().await?;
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
        self.load_credentials().await?;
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
        self.load_credentials().await?;
        let read = async {
            let mut body = self.get(Some((0..bytes).into())).await?.into_stream();
            let length = usize::try_from(bytes).unwrap_or(usize::MAX);
            let mut head = Vec::new();
            while head.len() < length
                && let Some(chunk) = body.next().await
            {
                head.extend_from_slice(&chunk?);
            }
            head.truncate(length);
            Ok(Bytes::from(head))
        };
        match read.await {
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
        self.load_credentials().await?;
        match self.store.head(&self.url.key).await {
            Ok(object) => {
                Ok(Some(Download { location: self.clone(), object, offset: 0, response: None }))
            }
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
        self.load_credentials().await?;
        let parts = self.store.put_multipart(&self.url.key).await;
        let parts = parts.map_err(|error| self.url.error("write", &error))?;
        Ok(Upload { url: self.url.clone(), multipart: parts, current_part: PutPayloadMut::new() })
    }
}

/// A download in progress. It resumes after an interruption, unless the object has been replaced.
pub struct Download {
    location: Location,
    object: ObjectMeta,
    /// Number of bytes that the caller has received.
    offset: u64,
    response: Option<Response>,
}

/// The unread part of a response.
struct Response {
    body: BoxStream<'static, object_store::Result<Bytes>>,
    /// The position of its next byte in the object.
    offset: u64,
}

impl fmt::Debug for Download {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Download").field("url", self.url()).finish_non_exhaustive()
    }
}

impl Download {
    /// Returns the URL of the object.
    pub fn url(&self) -> &Url {
        &self.location.url
    }

    /// Returns the next part, which is never empty, or `None` at the end.
    pub async fn next_part(&mut self) -> Result<Option<Bytes>, Error> {
        let mut interruptions = 0;
        while self.offset < self.object.size {
            let mut response = match self.response.take() {
                Some(response) => response,
                None => self.request_rest().await?,
            };
            let error = match response.body.next().await {
                Some(Ok(chunk)) => {
                    // After an interruption, a server without ranges starts at the beginning.
                    let repeated = self.offset.saturating_sub(response.offset);
                    let repeated = usize::try_from(repeated).unwrap_or(usize::MAX);
                    response.offset += chunk.len() as u64;
                    self.response = Some(response);
                    if repeated >= chunk.len() {
                        continue;
                    }
                    let part = chunk.slice(repeated..);
                    self.offset += part.len() as u64;
                    return Ok(Some(part));
                }
                Some(Err(error)) => failure::cause(&error),
                None => "the response ended".to_owned(),
            };
            interruptions += 1;
            if interruptions > RETRIES_MAX {
                return Err(self.error(format!(
                    "the download stopped after {} of {} bytes: {error}. Check the network and the \
                     server's log",
                    self.offset, self.object.size
                )));
            }
        }
        Ok(None)
    }

    async fn request_rest(&mut self) -> Result<Response, Error> {
        let range = (self.offset > 0).then_some(GetRange::Offset(self.offset));
        let result = self.location.get(range).await;
        let result = result.map_err(|error| self.url().error("read", &error))?;
        let tags = result.meta.e_tag.as_ref().zip(self.object.e_tag.as_ref());
        if result.meta.size != self.object.size || tags.is_some_and(|(new, old)| new != old) {
            return Err(self.error("the object was replaced during the download. Try again".into()));
        }
        Ok(Response { offset: result.range.start, body: result.into_stream() })
    }

    fn error(&self, reason: String) -> Error {
        Error { action: "read", url: self.url().clone(), reason }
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
