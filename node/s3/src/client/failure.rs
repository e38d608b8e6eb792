//! The cause of a failed request, and its remedy. `object_store` has the status and the body of most
//! responses only as text.

use std::error::Error;

use object_store::client::{HttpError, HttpErrorKind};

const CREDENTIALS: &str = "Check AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_SESSION_TOKEN, and \
    their permissions";
const REGION: &str = "Set AWS_REGION to the bucket's region";
/// A proxy may respond with a whole web page.
const CAUSE_BYTES_MAX: usize = 500;

fn sources(error: &object_store::Error) -> impl Iterator<Item = &(dyn Error + 'static)> {
    std::iter::successors(Some(error as &dyn Error), |error| (*error).source())
}

/// Returns the text of the first XML element `name` in `document`.
fn element<'a>(document: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = document.split_once(&format!("<{name}>"))?;
    Some(rest.split_once(&format!("</{name}>"))?.0)
}

/// Returns the innermost cause, on one line. Of an S3 error document, returns the code and the
/// message.
pub(super) fn cause(error: &object_store::Error) -> String {
    let cause = sources(error).last().map_or_default(ToString::to_string);
    let text = match element(&cause, "Code") {
        Some(code) => format!("{code}: {}", element(&cause, "Message").unwrap_or_default()),
        None => cause,
    };
    let words = text.split(|it: char| it.is_whitespace() || it.is_control());
    let line = Vec::from_iter(words.filter(|word| !word.is_empty())).join(" ");
    line[..line.floor_char_boundary(CAUSE_BYTES_MAX)].trim_end_matches([':', '.']).to_owned()
}

/// Returns whether the server refused a part because it has no checksum. No error code says so.
pub(super) fn is_checksum_missing(error: &object_store::Error) -> bool {
    let cause = cause(error).to_ascii_lowercase();
    cause.contains("checksum") || cause.contains("content-md5")
}

/// Returns whether the server responded to a range with a success other than 206.
pub(super) fn is_range_unsupported(error: &object_store::Error) -> bool {
    cause(error).contains("non-partial response")
}

/// Returns the remedy for a failed request, as a sentence without a full stop.
pub(super) fn remedy(error: &object_store::Error) -> &'static str {
    if let Some(error) = sources(error).find_map(|error| error.downcast_ref::<HttpError>()) {
        return match error.kind() {
            HttpErrorKind::Timeout => {
                "Check AWS_ENDPOINT_URL and the network, or raise AWS_TIMEOUT"
            }
            _ => "Check AWS_ENDPOINT_URL and the network",
        };
    }
    let cause = cause(error);
    let has_status = |status: u16| cause.contains(&format!("status code: {status}"));
    match cause.split(':').next().unwrap_or_default() {
        "AccessDenied"
        | "ExpiredToken"
        | "InvalidAccessKeyId"
        | "InvalidToken"
        | "SignatureDoesNotMatch"
        | "TokenRefreshRequired"
        | "Unauthorized" => CREDENTIALS,
        "AuthorizationHeaderMalformed" | "PermanentRedirect" => REGION,
        "RequestTimeTooSkewed" => "Correct this machine's clock",
        "NoSuchBucket" | "NoSuchKey" => "Check the bucket and the key",
        // The response has no code, as with every HEAD request.
        _ if has_status(401) || has_status(403) => CREDENTIALS,
        _ if has_status(404) => "Check the bucket and the key",
        _ if cause.contains("redirect") => REGION,
        _ => "Check the server's log, and that AWS_ENDPOINT_URL and AWS_REGION name an S3 server",
    }
}
