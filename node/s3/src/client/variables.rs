//! Reads and checks the `AWS_*` variables. `object_store` accepts any text, and fails only when it
//! signs a request, with an error that does not name the variable.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::path::Path;

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey as Key};
use object_store::{Certificate, ClientConfigKey, ClientOptions};

/// The spellings of true that `object_store` accepts, in any case.
const TRUE_VALUES: [&str; 5] = ["1", "true", "on", "yes", "y"];
/// These select credentials in the files of `~/.aws`, which `object_store` does not read.
const PROFILE_VARIABLES: [&str; 3] =
    ["AWS_PROFILE", "AWS_DEFAULT_PROFILE", "AWS_SHARED_CREDENTIALS_FILE"];

/// Returns the settings in `variables`, for `bucket`. Whitespace around a value is dropped, such as the line
/// break of a secret that was made with `echo`. An empty variable counts as unset, unless it is an
/// endpoint: the requests would otherwise go to AWS.
///
/// # Errors
/// Names the variable with which no request could succeed, or would have another bucket or identity
/// than the user has chosen, and the remedy. Quotes no secret.
pub(super) fn read(
    variables: impl IntoIterator<Item = (OsString, OsString)>,
    bucket: &str,
) -> Result<AmazonS3Builder, String> {
    let mut settings = AmazonS3Builder::new();
    let variables = BTreeMap::from_iter(variables);
    let variable = |name: &str| variables.get(OsStr::new(name)).filter(|value| !value.is_empty());
    // This replaces the settings of the client, so it comes first.
    if let Some(path) = variable("AWS_CA_BUNDLE") {
        settings = settings.with_client_options(trust_only(Path::new(path))?);
    }
    for (name, value) in &variables {
        let Some(name) = name.to_str().filter(|name| name.starts_with("AWS_")) else { continue };
        // Other AWS tools have variables that `object_store` does not know.
        let Ok(key) = name.to_ascii_lowercase().parse::<Key>() else { continue };
        let value = value.to_str().ok_or_else(|| format!("{name} is not UTF-8. Correct it"))?;
        let value = value.trim();
        check(key, value).map_err(|reason| format!("{name} {reason}"))?;
        if !value.is_empty() {
            settings = settings.with_config(key, value);
        }
    }
    // As in AWS's tools, a key in the variables takes precedence.
    if settings.get_config_value(&Key::AccessKeyId).is_none()
        && let Some(name) = PROFILE_VARIABLES.into_iter().find(|name| variable(name).is_some())
    {
        return Err(format!(
            "{name} is set, but Hearth reads no profiles. Set AWS_ACCESS_KEY_ID and \
             AWS_SECRET_ACCESS_KEY, which `aws configure export-credentials --format env` prints, or \
             unset {name} to use the role of the instance, task or pod"
        ));
    }
    check_transport(&settings)?;
    check_bucket(&settings, bucket)?;
    Ok(settings)
}

/// Returns the options of a client that trusts only the CA certificates in `path`.
fn trust_only(path: &Path) -> Result<ClientOptions, String> {
    let invalid = |reason: String| {
        format!("AWS_CA_BUNDLE is {path:?}: {reason}. Set it to a PEM file of CA certificates")
    };
    let pem = std::fs::read(path).map_err(|error| invalid(error.to_string()))?;
    let roots = Certificate::from_pem_bundle(&pem).map_err(|error| invalid(error.to_string()))?;
    if roots.is_empty() {
        return Err(invalid("it has no certificate".to_owned()));
    }
    let options = ClientOptions::new().with_no_system_certificates(true);
    Ok(roots.into_iter().fold(options, ClientOptions::with_root_certificate))
}

fn check(key: Key, value: &str) -> Result<(), String> {
    match key {
        Key::Client(ClientConfigKey::ProxyCaCertificate) => Ok(()),
        _ if value.contains(char::is_control) => {
            Err("contains a line break or another control character. Remove it".to_owned())
        }
        Key::Endpoint | Key::S3Endpoint | Key::StsEndpoint | Key::MetadataEndpoint => {
            check_endpoint(value)
        }
        Key::Region | Key::DefaultRegion if !value.chars().all(is_region_character) => {
            Err(format!("is {value:?}, which is not a region. Set it to a name such as eu-west-1"))
        }
        _ => Ok(()),
    }
}

fn is_region_character(character: char) -> bool {
    character.is_ascii_alphanumeric() || matches!(character, '-' | '_' | '.' | ':')
}

fn check_endpoint(value: &str) -> Result<(), String> {
    if value.contains('@') {
        return Err("contains credentials. Move them to AWS_ACCESS_KEY_ID and \
                    AWS_SECRET_ACCESS_KEY"
            .to_owned());
    }
    // The parser would repair a missing slash or a space, which the client then fails on.
    let has_host = value.split_once("://").is_some_and(|(_, rest)| !rest.starts_with('/'));
    let is_plain = value.chars().all(|it| it.is_ascii_graphic() && !matches!(it, '?' | '#'));
    let is_http =
        reqwest::Url::parse(value).is_ok_and(|it| matches!(it.scheme(), "http" | "https"));
    if has_host && is_plain && is_http {
        return Ok(());
    }
    Err(format!(
        "is {value:?}, which is not a server's URL. Write it as https://HOST:PORT, or unset it"
    ))
}

/// Returns the endpoint, in lowercase.
fn endpoint(settings: &AmazonS3Builder) -> Option<String> {
    let value = |key| settings.get_config_value(&key);
    value(Key::S3Endpoint).or_else(|| value(Key::Endpoint)).map(|text| text.to_ascii_lowercase())
}

fn is_enabled(settings: &AmazonS3Builder, key: Key) -> bool {
    let value = settings.get_config_value(&key);
    value.is_some_and(|text| TRUE_VALUES.contains(&text.to_ascii_lowercase().as_str()))
}

/// For virtual-hosted requests, `object_store` uses an endpoint as it is, and ignores the bucket.
fn check_bucket(settings: &AmazonS3Builder, bucket: &str) -> Result<(), String> {
    let endpoint =
        endpoint(settings).filter(|_| is_enabled(settings, Key::VirtualHostedStyleRequest));
    let Some(endpoint) = endpoint else { return Ok(()) };
    let url = reqwest::Url::parse(&endpoint).map_err(|error| error.to_string())?;
    let lowercase = bucket.to_ascii_lowercase();
    let host = format!("{}.", url.host_str().unwrap_or_default());
    if host.starts_with(&format!("{lowercase}.")) || url.path().trim_matches('/') == lowercase {
        return Ok(());
    }
    Err(format!(
        "with AWS_VIRTUAL_HOSTED_STYLE_REQUEST, the endpoint selects the bucket, and {endpoint} does \
         not name {bucket}. Write AWS_ENDPOINT_URL as https://{bucket}.HOST, or unset \
         AWS_VIRTUAL_HOSTED_STYLE_REQUEST"
    ))
}

fn check_transport(settings: &AmazonS3Builder) -> Result<(), String> {
    let allows_http = is_enabled(settings, Key::Client(ClientConfigKey::AllowHttp));
    match endpoint(settings) {
        Some(endpoint) if endpoint.starts_with("http://") && !allows_http => Err(format!(
            "the endpoint {endpoint} is not encrypted. Use https:// in AWS_ENDPOINT_URL, or set \
             AWS_ALLOW_HTTP=true"
        )),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_with(name: &str, value: &str) -> Result<AmazonS3Builder, String> {
        read([(name.into(), value.into())], "bucket")
    }

    #[test]
    fn unusable_values_are_refused_by_name() {
        for (name, value, expected) in [
            ("AWS_ENDPOINT_URL", "127.0.0.1:9000", "not a server's URL"),
            ("AWS_ENDPOINT_URL", "localhost:9000", "not a server's URL"),
            ("AWS_ENDPOINT_URL", "", "not a server's URL"),
            ("AWS_ENDPOINT_URL", "https:/localhost", "not a server's URL"),
            ("AWS_ENDPOINT_URL", "\"https://localhost\"", "not a server's URL"),
            ("AWS_ENDPOINT_URL", "https://localhost:99999", "not a server's URL"),
            ("AWS_ENDPOINT_URL", "https://localhost # MinIO", "not a server's URL"),
            ("AWS_ENDPOINT_URL_S3", "s3://bucket", "not a server's URL"),
            ("AWS_ENDPOINT_URL", "https://id:hunter2@localhost", "contains credentials"),
            ("AWS_ENDPOINT_URL", "http://localhost", "AWS_ALLOW_HTTP=true"),
            ("AWS_REGION", "US East", "not a region"),
            ("AWS_SECRET_ACCESS_KEY", "hunter2\nhunter2", "line break"),
            ("AWS_PROFILE", "prod", "reads no profiles"),
            ("AWS_DEFAULT_PROFILE", "prod", "reads no profiles"),
            ("AWS_SHARED_CREDENTIALS_FILE", "credentials", "reads no profiles"),
            ("AWS_CA_BUNDLE", "absent.pem", "No such file"),
            ("AWS_CA_BUNDLE", "Cargo.toml", "no certificate"),
        ] {
            let error = read_with(name, value).unwrap_err();
            assert!(error.contains(name) && error.contains(expected), "{value:?}: {error}");
            assert!(!error.contains("hunter2"), "{error}");
        }
    }

    #[test]
    fn profile_is_accepted_beside_a_key_or_if_it_is_empty() {
        let variables = [("AWS_PROFILE", "prod"), ("AWS_ACCESS_KEY_ID", "id")];
        read(variables.map(|(name, value)| (name.into(), value.into())), "bucket").unwrap();
        read_with("AWS_PROFILE", "").unwrap();
        read_with("AWS_CA_BUNDLE", "").unwrap();
    }

    #[test]
    fn virtual_hosted_endpoint_must_name_the_bucket() {
        for (is_virtual, endpoint, is_valid) in [
            ("true", Some("https://s3.example.com"), false),
            ("ON", Some("https://other.s3.example.com"), false),
            ("true", Some("https://bucket-2.s3.example.com"), false),
            ("true", Some("https://127.0.0.1:9000/other"), false),
            ("true", Some("https://Bucket.s3.example.com:9000/"), true),
            ("true", Some("https://bucket"), true),
            ("true", Some("https://127.0.0.1:9000/bucket"), true),
            ("true", None, true),
            ("false", Some("https://s3.example.com"), true),
        ] {
            for name in ["AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3"] {
                let style = ("AWS_VIRTUAL_HOSTED_STYLE_REQUEST".into(), is_virtual.into());
                let variables = endpoint.map(|url| (name.into(), url.into())).into_iter();
                let error = read(variables.chain([style]), "bucket").err();
                assert_eq!(error.is_none(), is_valid, "{endpoint:?}: {error:?}");
                assert!(error.is_none_or(|it| it.contains("does not name bucket")));
            }
        }
    }

    #[test]
    fn values_are_trimmed_and_empty_ones_are_unset() {
        let token =
            |value| read_with("AWS_SESSION_TOKEN", value).unwrap().get_config_value(&Key::Token);
        assert_eq!(token(" token\r\n").as_deref(), Some("token"));
        assert_eq!(token(""), None);
        read_with("AWS_ENDPOINT_URL", "https://[::1]:9000/gateway/\n").unwrap();
        read_with("AWS_PAGER", "any\ntext").unwrap();
    }
}
