//! The cause of a failed request, and its remedy. `object_store` has the status and the body of most
//! responses only as text.

use std::error::Error;

use object_store::client::{HttpError, HttpErrorKind};

const CREDENTIALS: &str = "Check AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_SESSION_TOKEN, and \
    their permissions";
const REGION: &str = "Set AWS_REGION to the bucket's region";

fn sources(error: &object_store::Error) -> impl Iterator<Item = &(dyn Error + 'static)> {
    std::iter::successors(Some(error as &dyn Error), |error| (*error).source())
}

/// Returns the innermost cause, on one line. Of an S3 error document, returns only the code.
pub(super) fn cause(error: &object_store::Error) -> String {
    let cause = sources(error).last().map_or_default(ToString::to_string);
    let code = cause.split_once("<Code>").and_then(|(_, rest)| rest.split_once("</Code>"));
    let words = code.map_or(cause.as_str(), |(code, _)| code).split_whitespace();
    Vec::from_iter(words).join(" ").trim_end_matches(':').to_owned()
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
            _ => {
                "Check AWS_ENDPOINT_URL and the network (an http:// endpoint also needs \
                 AWS_ALLOW_HTTP=true)"
            }
        };
    }
    let cause = cause(error);
    let has_status = |status: u16| cause.contains(&format!("status code: {status}"));
    match cause.as_str() {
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
