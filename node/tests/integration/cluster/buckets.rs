//! Backups in buckets with the quirks and permissions of real servers, which a mock imitates.

use std::collections::{BTreeMap, HashMap};
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::SystemTime;

use axum::Router;
use axum::body::Bytes;
use axum::extract::State;
use axum::http::{HeaderMap, Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use hearthdb_testkit::{Cluster, Options};
use percent_encoding::percent_decode_str;

use crate::fixture::{
    Printed, assert_contains, hearth_command, put_eventually, read_log, wait_for_text, wait_until,
};

/// How a bucket differs from a plain one. None has `DeleteObjects`.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Quirk {
    /// Another tool has written `prod//notes.txt`.
    StrayKey,
    /// Each part needs a checksum. The other buckets refuse one.
    ObjectLock,
    /// The rights end at `prod/`, and so a missing object is a 403.
    ScopedRights,
    DeleteDenied,
    ListDenied,
}

struct Contents {
    quirk: Quirk,
    objects: BTreeMap<String, (Bytes, SystemTime)>,
    /// The backups of these tests fit in one part.
    part: Bytes,
}

#[derive(Clone)]
struct Bucket {
    endpoint: String,
    contents: Arc<Mutex<Contents>>,
}

impl Bucket {
    async fn start(quirk: Quirk) -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let contents = Contents { quirk, objects: BTreeMap::new(), part: Bytes::new() };
        let bucket = Self {
            endpoint: format!("http://{}", listener.local_addr().unwrap()),
            contents: Arc::new(Mutex::new(contents)),
        };
        let router = Router::new().fallback(respond).with_state(bucket.clone());
        tokio::spawn(async { axum::serve(listener, router).await.unwrap() });
        bucket
    }

    /// Leaves `command` no other server and no other credentials.
    fn configure(&self, command: &mut Command) {
        let names = std::env::vars_os().map(|(name, _)| name);
        for name in names.filter(|name| name.as_encoded_bytes().starts_with(b"AWS_")) {
            command.env_remove(name);
        }
        command.env("AWS_ENDPOINT_URL", &self.endpoint).env("AWS_ALLOW_HTTP", "true");
        // As in a secret that was made with `echo`.
        command.env("AWS_ACCESS_KEY_ID", "test\n").env("AWS_SECRET_ACCESS_KEY", "test\n");
    }

    fn start_node(&self, flags: &[&str]) -> Cluster {
        let mut cluster = Cluster::prepare(Options::new(1).flags(flags.iter().copied())).unwrap();
        cluster.spawn_with(0, |command| self.configure(command)).unwrap();
        cluster
    }

    fn hearth(&self, cluster: &Cluster, line: &str) -> Printed {
        let mut command = hearth_command(cluster, line);
        self.configure(&mut command);
        Printed::new(command.output())
    }

    fn keys(&self) -> Vec<String> {
        self.contents.lock().unwrap().objects.keys().cloned().collect()
    }
}

fn refusal(status: StatusCode, code: &str, message: &str) -> Response {
    let document = format!("<Error><Code>{code}</Code><Message>{message}</Message></Error>");
    (status, document).into_response()
}

async fn respond(
    State(bucket): State<Bucket>,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
    body: Bytes,
) -> Response {
    let decode = |text| percent_decode_str(text).decode_utf8_lossy().into_owned();
    let pairs = uri.query().unwrap_or_default().split('&').filter_map(|it| it.split_once('='));
    let query: HashMap<_, _> = pairs.map(|(name, value)| (name, decode(value))).collect();
    let key = decode(uri.path().strip_prefix("/backups/").unwrap_or_default());
    let mut contents = bucket.contents.lock().unwrap();
    let quirk = contents.quirk;
    let is_listing = query.contains_key("list-type");
    let is_delete = method == Method::DELETE && !query.contains_key("uploadId");
    let is_missing = method == Method::HEAD && !contents.objects.contains_key(&key);
    let is_denied = match quirk {
        Quirk::ScopedRights => {
            is_missing || !query.get("prefix").unwrap_or(&key).starts_with("prod/")
        }
        Quirk::DeleteDenied => is_delete,
        Quirk::ListDenied => is_missing || is_listing,
        Quirk::StrayKey | Quirk::ObjectLock => false,
    };
    if is_denied {
        return refusal(StatusCode::FORBIDDEN, "AccessDenied", "The policy forbids it");
    }
    let etag = ("etag", "\"1\"");
    match method {
        Method::GET if is_listing => contents.list(&query).into_response(),
        Method::POST if key.is_empty() => {
            refusal(StatusCode::NOT_IMPLEMENTED, "NotImplemented", "")
        }
        Method::POST => {
            if query.contains_key("uploadId") {
                let object = (contents.part.clone(), SystemTime::now());
                contents.objects.insert(key, object);
            }
            "<Result><UploadId>1</UploadId><ETag>1</ETag></Result>".into_response()
        }
        Method::PUT => {
            if headers.contains_key("x-amz-checksum-sha256") != (quirk == Quirk::ObjectLock) {
                return refusal(StatusCode::BAD_REQUEST, "InvalidRequest", "See x-amz-checksum-");
            }
            contents.part = body;
            [etag].into_response()
        }
        Method::DELETE => {
            contents.objects.retain(|other, _| !is_delete || *other != key);
            StatusCode::NO_CONTENT.into_response()
        }
        _ => match contents.objects.get(&key) {
            Some((bytes, _)) => {
                let modified = ("last-modified", "Thu, 01 Jan 2026 00:00:00 GMT");
                ([etag, modified], bytes.clone()).into_response()
            }
            None => refusal(StatusCode::NOT_FOUND, "NoSuchKey", ""),
        },
    }
}

impl Contents {
    /// Returns a page of one object.
    fn list(&self, query: &HashMap<&str, String>) -> String {
        let prefix = query["prefix"].as_str();
        let after = query.get("continuation-token");
        let mut page = String::new();
        if self.quirk == Quirk::StrayKey && prefix == "prod/" {
            page += "<CommonPrefixes><Prefix>prod//</Prefix></CommonPrefixes>";
        }
        let mut objects = self.objects.iter();
        if let Some((key, (bytes, modified))) =
            objects.find(|(key, _)| key.starts_with(prefix) && Some(*key) > after)
        {
            page += &format!(
                "<Contents><Key>{key}</Key><Size>{}</Size><LastModified>{}</LastModified>\
                 </Contents><NextContinuationToken>{key}</NextContinuationToken>",
                bytes.len(),
                humantime::format_rfc3339_millis(*modified)
            );
        }
        format!("<ListBucketResult>{page}</ListBucketResult>")
    }
}

const DIRECTORY: &str = "--backup-directory=s3://backups/prod";

/// Runs a node that keeps one backup, until the newest certainly has the key `greeting`. Returns
/// its log.
async fn write_backups(bucket: &Bucket) -> String {
    let mut cluster = bucket.start_node(&[DIRECTORY, "--backup-interval=1s", "--backup-keep=1"]);
    put_eventually(&cluster.client(0), "greeting", "hello").await;
    let written = || read_log(cluster.node(0)).matches("wrote a backup").count();
    let before = written();
    wait_until("two more backups", async || written() >= before + 2).await;
    assert_eq!(cluster.client(0).metric("hearth_backup_failing").await.unwrap(), 0);
    cluster.terminate(0).await.unwrap();
    let log = read_log(cluster.node(0));
    assert!(!log.contains("the scheduled backup failed"), "{log}");
    log
}

async fn assert_restores(bucket: &Bucket, url: &str) {
    let cluster = bucket.start_node(&["--bootstrap-backup", url]);
    let client = cluster.client(0);
    wait_until("the restored key", async || {
        client.get_key("greeting").await.is_ok_and(|value| value.as_deref() == Some("hello"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backups_are_written_pruned_and_restored() {
    for quirk in [Quirk::StrayKey, Quirk::ObjectLock, Quirk::ScopedRights] {
        let bucket = Bucket::start(quirk).await;
        let log = write_backups(&bucket).await;
        assert!(!log.contains("were not deleted") && bucket.keys().len() <= 2, "{quirk:?}: {log}");
        assert_restores(&bucket, "s3://backups/prod").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn empty_node_finds_backups_beside_a_stray_key() {
    for name in ["hearth-a-20260101T000000Z-n1", "manual"] {
        let bucket = Bucket::start(Quirk::StrayKey).await;
        let object = (Bytes::new(), SystemTime::now());
        bucket.contents.lock().unwrap().objects.insert(format!("prod/{name}.backup"), object);
        let cluster = bucket.start_node(&[DIRECTORY]);
        wait_for_text(&cluster.node(0).log, "n1 has backups, so no new cluster is created").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_counts_although_pruning_is_denied() {
    let bucket = Bucket::start(Quirk::DeleteDenied).await;
    let log = write_backups(&bucket).await;
    assert_contains(&log, ["were not deleted", "AccessDenied: The policy forbids it. "]);
    assert_restores(&bucket, "s3://backups/prod/").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_counts_although_listing_is_denied() {
    let bucket = Bucket::start(Quirk::ListDenied).await;
    assert_contains(&write_backups(&bucket).await, ["were not deleted: cannot list"]);
    assert_restores(&bucket, &format!("s3://backups/{}", bucket.keys().pop().unwrap())).await;

    let cluster = bucket.start_node(&[DIRECTORY, "--backup-interval=1m"]);
    wait_for_text(&cluster.node(0).log, "wrote a backup").await;
    let status = cluster.client(0).get_json("v1/cluster").await.unwrap();
    assert_eq!(status["backup"]["state"], "recent", "{status}");
    bucket.hearth(&cluster, "backup inspect s3://backups/prod").expect_error(["give the full URL"]);
    bucket.hearth(&cluster, "backup save s3://backups/prod/b").expect_error(["pass --force"]);
    bucket.hearth(&cluster, "backup save s3://backups/prod/b --force").expect_code(0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cli_saves_and_lists_a_backup_of_any_name() {
    for quirk in [Quirk::StrayKey, Quirk::ObjectLock, Quirk::ScopedRights] {
        let bucket = Bucket::start(quirk).await;
        let cluster = bucket.start_node(&[]);
        put_eventually(&cluster.client(0), "greeting", "hello").await;
        let save = "backup save s3://backups/prod/manual.backup";
        bucket.hearth(&cluster, save).expect_code(0);
        bucket.hearth(&cluster, save).expect_error(["exists: pass --force"]);
        let listed = bucket.hearth(&cluster, "backup list s3://backups/prod").expect_code(0);
        assert_eq!(listed.matches("prod/manual.backup").count(), 1, "{quirk:?}: {listed}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn check_config_refuses_an_unusable_variable() {
    let bucket = Bucket::start(Quirk::ScopedRights).await;
    let directory = tempfile::tempdir().unwrap();
    for flags in
        [&[DIRECTORY, "--backup-interval=1h"][..], &["--bootstrap-backup=s3://backups/prod"]]
    {
        let mut command =
            hearthdb_testkit::process::command(env!("CARGO_BIN_EXE_hearthd").as_ref(), &[]);
        command.arg("--check-config").args(flags).current_dir(&directory);
        command.args(["--http-listen=127.0.0.1:0", "--peer-listen=127.0.0.1:0"]);
        bucket.configure(&mut command);
        Printed::new(command.output()).expect_code(0);
        command.env("AWS_ENDPOINT_URL", bucket.endpoint.trim_start_matches("http://"));
        Printed::new(command.output()).expect_error(["AWS_ENDPOINT_URL is \"127.0.0.1:"]);
    }
}
