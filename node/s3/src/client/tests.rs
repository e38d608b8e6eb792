//! Tests against scripted responses. `tests/acceptance/s3.sh` uses real servers.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;

use super::*;

const OBJECT_BYTES: usize = 100_000;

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

/// The method of a request, and the bounds of its range, if any.
struct Request {
    is_head: bool,
    range: Option<std::ops::Range<usize>>,
}

/// Starts a server that sends the result of `respond` and closes the connection. Returns its URL.
fn serve(mut respond: impl FnMut(Request) -> Vec<u8> + Send + 'static) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            let lines = BufReader::new(&stream).lines().map(Result::unwrap);
            let head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
            let Some(first_line) = head.first() else { continue };
            let range = head.iter().find_map(|line| line.strip_prefix("range: bytes="));
            let range = range.map(|range| {
                let (first, last) = range.split_once('-').unwrap();
                first.parse().unwrap()..last.parse().map_or(OBJECT_BYTES, |last: usize| last + 1)
            });
            let request = Request { is_head: first_line.starts_with("HEAD"), range };
            // The client closes a response that it has no use for.
            drop(stream.write_all(&respond(request)));
        }
    });
    endpoint
}

fn settings(endpoint: &str) -> AmazonS3Builder {
    AmazonS3Builder::new().with_endpoint(endpoint).with_allow_http(true)
}

fn connect(settings: AmazonS3Builder) -> Location {
    let settings = settings.with_access_key_id("id").with_secret_access_key("secret");
    Location::with_settings(&"s3://bucket/key".parse().unwrap(), settings).unwrap()
}

fn object() -> Vec<u8> {
    (0..=250).cycle().take(OBJECT_BYTES).collect()
}

/// How a server responds to a range.
#[derive(Debug, Clone, Copy)]
enum Ranges {
    Standard,
    /// With the range and the status 200, as `rclone serve s3` does.
    WrongStatus,
    Ignored,
}

/// Returns a response that breaks off at the position `end` of the object.
fn response(request: Request, ranges: Ranges, etag: &str, end: usize) -> Vec<u8> {
    let (status, range) = match (request.range, ranges) {
        (None, _) | (_, Ranges::Ignored) => (200, None),
        (range, Ranges::WrongStatus) => (200, range),
        (range, Ranges::Standard) => (206, range),
    };
    let content_range = range.as_ref().map_or_default(|range| {
        format!("content-range: bytes {}-{}/{OBJECT_BYTES}\r\n", range.start, range.end - 1)
    });
    let range = range.unwrap_or(0..OBJECT_BYTES);
    let head = format!(
        "HTTP/1.1 {status} OK\r\nconnection: close\r\n{etag}{content_range}\
         last-modified: Thu, 01 Jan 2026 00:00:00 GMT\r\ncontent-length: {}\r\n\r\n",
        range.len()
    );
    let end = if request.is_head { range.start } else { end.clamp(range.start, range.end) };
    [head.as_bytes(), &object()[range.start..end]].concat()
}

async fn download(location: &Location) -> Result<Vec<u8>, Error> {
    let mut download = location.download_backup().await?;
    let mut bytes = Vec::new();
    while let Some(part) = download.next_part().await? {
        assert!(!part.is_empty());
        bytes.extend(part);
    }
    Ok(bytes)
}

#[tokio::test]
async fn reads_and_resumes_however_the_server_treats_ranges() {
    for ranges in [Ranges::Standard, Ranges::WrongStatus, Ranges::Ignored] {
        // With an ETag, the library tries to resume first.
        for etag in ["", "etag: \"1\"\r\n"] {
            let mut end = 0;
            let endpoint = serve(move |request| {
                end += 15_000;
                response(request, ranges, etag, end)
            });
            let location = connect(settings(&endpoint));
            assert!(download(&location).await.unwrap() == object(), "{ranges:?} {etag}");
            let head = location.read_head(100).await.unwrap().unwrap();
            assert_eq!(head, object()[..100], "{ranges:?}");
        }
    }
}

#[tokio::test]
async fn download_without_progress_fails() {
    let endpoint = serve(|request| response(request, Ranges::Ignored, "", 500));
    let error = download(&connect(settings(&endpoint))).await.unwrap_err().to_string();
    assert!(error.contains("stopped after 500 of 100000 bytes"), "{error}");
}

#[tokio::test]
async fn download_does_not_mix_two_versions() {
    let mut requests = 0;
    let endpoint = serve(move |request| {
        requests += 1;
        match requests {
            ..=2 => response(request, Ranges::WrongStatus, "etag: \"1\"\r\n", 500),
            _ => response(request, Ranges::WrongStatus, "etag: \"2\"\r\n", OBJECT_BYTES),
        }
    });
    let error = download(&connect(settings(&endpoint))).await.unwrap_err().to_string();
    assert!(error.contains("was replaced during the download"), "{error}");
}

#[tokio::test]
async fn errors_blame_the_credentials_only_if_they_are_the_cause() {
    const SECRET: &str = "AWS_SECRET_ACCESS_KEY";
    let assert_remedy = |error: Error, remedy: &str| {
        let error = error.to_string();
        assert!(error.contains(remedy) && error.contains(SECRET) == (remedy == SECRET), "{error}");
    };
    for (status, code, remedy) in [
        (403, "SignatureDoesNotMatch", SECRET),
        (400, "ExpiredToken", SECRET),
        (403, "", SECRET),
        (403, "RequestTimeTooSkewed", "clock"),
        (403, "InvalidObjectState", "server's log"),
        (400, "AuthorizationHeaderMalformed", "bucket's region"),
        (301, "", "bucket's region"),
        (404, "NoSuchBucket", "Check the bucket"),
        (200, "", "server's log"),
    ] {
        let body = if code.is_empty() { String::new() } else { format!("<Code>{code}</Code>") };
        let reply = format!("HTTP/1.1 {status} Status\r\nconnection: close\r\n\r\n{body}");
        let location = connect(settings(&serve(move |_| reply.clone().into_bytes())));
        // A listing reports its errors differently from a read.
        if status != 200 {
            assert_remedy(location.list().await.unwrap_err(), remedy);
        }
        if status != 404 {
            assert_remedy(location.read_head(1).await.unwrap_err(), remedy);
        }
    }

    let endpoint = serve(|_| b"HTTP/1.1 404 Not Found\r\nconnection: close\r\n\r\n".to_vec());
    let without_key = settings(&endpoint).with_metadata_endpoint(&endpoint);
    let without_key = Location::with_settings(&"s3://bucket/key".parse().unwrap(), without_key);
    assert_remedy(without_key.unwrap().list().await.unwrap_err(), SECRET);
}

#[tokio::test]
async fn ca_bundle_decides_which_server_is_trusted() {
    let [own, other] =
        [(); 2].map(|()| rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap());
    let key = rustls::pki_types::PrivatePkcs8KeyDer::from(own.signing_key.serialize_der());
    #[allow(deprecated, reason = "ring is missing only ML-KEM")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = rustls::ServerConfig::builder_with_provider(provider);
    let config = config.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    let config =
        Arc::new(config.with_single_cert(vec![own.cert.der().clone()], key.into()).unwrap());
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = format!("https://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let connection = rustls::ServerConnection::new(Arc::clone(&config)).unwrap();
            let mut stream = rustls::StreamOwned::new(connection, stream.unwrap());
            let mut lines = BufReader::new(&mut stream).lines().map_while(Result::ok);
            if lines.any(|line| line.is_empty()) {
                let request = Request { is_head: true, range: None };
                stream.write_all(&response(request, Ranges::Standard, "", 0)).unwrap();
            }
        }
    });
    let file = tempfile::NamedTempFile::new().unwrap();
    for (bundle, is_trusted) in
        [(other.cert.pem() + &own.cert.pem(), true), (other.cert.pem(), false)]
    {
        std::fs::write(&file, bundle).unwrap();
        let variables =
            [("AWS_CA_BUNDLE", file.path().into()), ("AWS_ENDPOINT_URL", (&endpoint).into())];
        let settings =
            variables::read(variables.map(|(name, value)| (name.into(), value)), "bucket");
        let exists = connect(settings.unwrap()).exists().await.map_err(|error| error.to_string());
        assert_eq!(exists.is_ok(), is_trusted, "{exists:?}");
        assert!(exists.unwrap_or_else(|error| error.contains("certificate")));
    }
}
