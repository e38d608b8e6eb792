//! The client for a bucket.
//!
//! Servers differ in how they treat conditions and ranges. `rclone serve s3` (1.73) ignores
//! `If-Match`, and responds to a range with 200 instead of 206, which `object_store` refuses. HTTP
//! also lets a server ignore a range. A download is therefore one request for the whole object. A
//! range only saves traffic where it works, and the client compares the ETag itself.

mod failure;
#[cfg(test)]
mod tests;
mod variables;

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use object_store::list::{PaginatedListOptions, PaginatedListStore};
use object_store::path::Path;
use object_store::{
    ClientConfigKey, GetOptions, GetRange, GetResult, MultipartUpload, ObjectMeta, ObjectStore,
    ObjectStoreExt, PutPayload, PutPayloadMut, RetryConfig,
};

use crate::listing::{Entry, NO_BACKUP_MESSAGE, PREFIX, SUFFIX, newest_backup};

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
#[derive(Clone)]
pub struct Location {
    store: Arc<AmazonS3>,
    /// The settings of `store`, which include its credentials.
    settings: Arc<AmazonS3Builder>,
    url: Url,
}

impl fmt::Debug for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Location").field("url", &self.url).finish_non_exhaustive()
    }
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
        let invalid = |reason| Error { action: "configure access to", url: url.clone(), reason };
        let settings = variables::read(std::env::vars_os(), &url.bucket).map_err(invalid)?;
        Self::with_settings(url, settings)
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
        // Not every server has `DeleteObjects`, and objects are deleted one at a time anyway.
        let settings = settings.with_disable_bulk_delete(true);
        let settings = settings.with_bucket_name(&url.bucket).with_retry(retry);
        let store = settings.clone().build().map_err(|error| {
            url.error_with_remedy("configure access to", &error, "Check the AWS_* variables")
        })?;
        Ok(Self { store: Arc::new(store), settings: Arc::new(settings), url: url.clone() })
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
        Self { url, ..self.clone() }
    }

    /// Lists the objects directly under this prefix.
    ///
    /// # Errors
    /// Fails if the server is unreachable or rejects the request, as do the other operations.
    pub async fn list(&self) -> Result<Vec<Entry>, Error> {
        // Without `/` and `.`, with which the keys begin that the library cannot list.
        let initials = (' '..='~').filter(|initial| !matches!(initial, '/' | '.'));
        self.list_or_narrow(initials.map(String::from).collect()).await
    }

    /// Lists the objects directly under this prefix whose names begin with `start`.
    pub async fn list_starting_with(&self, start: &str) -> Result<Vec<Entry>, Error> {
        if start.is_empty() {
            return self.list().await;
        }
        let mut entries = self.list_or_narrow(vec![start.to_owned()]).await?;
        entries.retain(|entry| entry.name.starts_with(start));
        Ok(entries)
    }

    /// Lists the whole prefix, because some policies and buckets permit no narrower listing. The
    /// library fails it if one key is not a valid path, such as `prod//notes.txt`. Then lists only
    /// the names that begin with one of `starts`.
    async fn list_or_narrow(&self, starts: Vec<String>) -> Result<Vec<Entry>, Error> {
        self.load_credentials().await?;
        let list_error = |error| self.url.error("list", &error);
        match self.list_pages("").await {
            Err(object_store::Error::InvalidPath { .. }) => {}
            listed => return listed.map_err(list_error),
        }
        let mut entries = Vec::new();
        for start in starts {
            entries.extend(self.list_pages(&start).await.map_err(list_error)?);
        }
        Ok(entries)
    }

    async fn list_pages(&self, start: &str) -> object_store::Result<Vec<Entry>> {
        let prefix = match self.url.key.as_ref() {
            "" => start.to_owned(),
            key => format!("{key}/{start}"),
        };
        let prefix = Some(prefix.as_str()).filter(|prefix| !prefix.is_empty());
        let entry = |object: ObjectMeta| Entry {
            name: object.location.filename().unwrap_or_default().to_owned(),
            modified: object.last_modified.into(),
            bytes: object.size,
        };
        let mut entries = Vec::new();
        let mut page_token = None;
        loop {
            let delimiter = Some("/".into());
            let options = PaginatedListOptions { delimiter, page_token, ..Default::default() };
            let page = self.store.list_paginated(prefix, options).await?;
            entries.extend(page.result.objects.into_iter().map(entry));
            page_token = page.page_token.filter(|token| !token.is_empty());
            if page_token.is_none() {
                return Ok(entries);
            }
        }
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
        match self.look_up().await? {
            Lookup::Found(download) => Ok(Some(*download)),
            Lookup::Missing => Ok(None),
            Lookup::Denied(error) => Err(error),
        }
    }

    /// Returns whether the object exists.
    pub async fn exists(&self) -> Result<bool, Error> {
        let denial = match self.look_up().await? {
            Lookup::Found(_) => return Ok(true),
            Lookup::Missing => return Ok(false),
            Lookup::Denied(error) => error,
        };
        let key = &self.url.key;
        let name = key.filename().unwrap_or_default();
        let url = Url { bucket: self.url.bucket.clone(), key: key.parent().unwrap_or_default() };
        let entries = Self { url, ..self.clone() }.list_starting_with(name).await;
        Ok(entries.map_err(|_| denial)?.iter().any(|entry| entry.name == name))
    }

    async fn look_up(&self) -> Result<Lookup, Error> {
        if self.url.key.as_ref().is_empty() {
            return Ok(Lookup::Missing);
        }
        self.load_credentials().await?;
        match self.store.head(&self.url.key).await {
            Ok(object) => {
                let download =
                    Download { location: self.clone(), object, offset: 0, response: None };
                Ok(Lookup::Found(Box::new(download)))
            }
            Err(object_store::Error::NotFound { .. }) => Ok(Lookup::Missing),
            Err(error @ object_store::Error::PermissionDenied { .. }) => {
                Ok(Lookup::Denied(self.url.error("read", &error)))
            }
            Err(error) => Err(self.url.error("read", &error)),
        }
    }

    /// Starts downloading this object or, if this is a prefix, the newest scheduled backup under
    /// it.
    pub async fn download_backup(&self) -> Result<Download, Error> {
        let denial = match self.look_up().await? {
            Lookup::Found(download) => return Ok(*download),
            Lookup::Missing => None,
            Lookup::Denied(error) => Some(error),
        };
        let error = |reason| Error { action: "read", url: self.url.clone(), reason };
        let newest = match self.list_starting_with(PREFIX).await {
            Ok(entries) => newest_backup(entries).map_err(error),
            Err(failure) => Err(error(format!(
                "it is not a readable object, and listing it failed: {}. Without the permission to \
                 list, give the full URL of a backup",
                failure.reason
            ))),
        };
        let name = match (newest, denial) {
            (Err(_), Some(denial)) if self.url.key.as_ref().ends_with(SUFFIX) => {
                return Err(denial);
            }
            (newest, _) => newest?,
        };
        self.join(&name).start_download().await?.ok_or_else(|| error(NO_BACKUP_MESSAGE.to_owned()))
    }

    /// Starts an upload. The object appears, or is replaced, only when [`Upload::finish`] succeeds.
    pub async fn start_upload(&self) -> Result<Upload, Error> {
        if self.url.key.as_ref().is_empty() {
            let reason = "the URL has no key. Add an object name".to_owned();
            return Err(Error { action: "write", url: self.url.clone(), reason });
        }
        self.load_credentials().await?;
        let multipart = self.store.put_multipart(&self.url.key).await;
        Ok(Upload {
            location: self.clone(),
            multipart: multipart.map_err(|error| self.url.error("write", &error))?,
            current_part: PutPayloadMut::new(),
            has_parts: false,
        })
    }
}

/// The response to a request for an object's metadata.
enum Lookup {
    Found(Box<Download>),
    Missing,
    /// The object may be missing too. S3 admits that only to a client that may list the whole
    /// bucket, and a policy for `prod/*` does not cover the key `prod`.
    Denied(Error),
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
    location: Location,
    multipart: Box<dyn MultipartUpload>,
    current_part: PutPayloadMut,
    has_parts: bool,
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
        let completed = self.multipart.complete().await;
        completed.map(drop).map_err(|error| self.location.url.error("write", &error))
    }

    /// Deletes the parts of a failed upload, which are invisible but consume storage until deleted.
    pub async fn abort(&mut self) -> Result<(), Error> {
        let aborted = self.multipart.abort().await;
        aborted.map_err(|error| self.location.url.error("abort the upload to", &error))
    }

    async fn send_part(&mut self) -> Result<(), Error> {
        let part = std::mem::take(&mut self.current_part).freeze();
        let is_first = !std::mem::replace(&mut self.has_parts, true);
        let sent = match self.multipart.put_part(part.clone()).await {
            Err(error) if is_first && failure::is_checksum_missing(&error) => {
                self.restart_with_checksums(part).await
            }
            sent => sent,
        };
        sent.map_err(|error| self.location.url.error("write", &error))
    }

    /// A bucket with Object Lock requires checksums, which must be announced when an upload starts.
    /// They are not the default, because other servers refuse them.
    async fn restart_with_checksums(&mut self, first_part: PutPayload) -> object_store::Result<()> {
        // The refused upload has no part, so it takes no storage if it cannot be aborted.
        drop(self.multipart.abort().await);
        let Location { store, settings, url } = &self.location;
        let settings = AmazonS3Builder::clone(settings).with_checksum_algorithm(Checksum::SHA256);
        let store = settings.with_credentials(Arc::clone(store.credentials())).build()?;
        self.multipart = store.put_multipart(&url.key).await?;
        self.multipart.put_part(first_part).await
    }
}
