//! Reads and checks the `AWS_*` variables. `object_store` accepts any text, and fails only when it
//! signs a request, with an error that does not name the variable.

use std::ffi::OsString;

use object_store::ClientConfigKey;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey as Key};

/// The spellings of true that `object_store` accepts, in any case.
const TRUE_VALUES: [&str; 5] = ["1", "true", "on", "yes", "y"];

/// Returns the settings in `variables`. Whitespace around a value is dropped, such as the line
/// break of a secret that was made with `echo`. An empty variable counts as unset, unless it is an
/// endpoint: the requests would otherwise go to AWS.
///
/// # Errors
/// Names the variable with which no request could succeed, and the remedy. Quotes no secret.
pub(super) fn read(
    variables: impl IntoIterator<Item = (OsString, OsString)>,
) -> Result<AmazonS3Builder, String> {
    let mut settings = AmazonS3Builder::new();
    for (name, value) in variables {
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
    check_transport(&settings)?;
    Ok(settings)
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

fn check_transport(settings: &AmazonS3Builder) -> Result<(), String> {
    let value = |key| settings.get_config_value(&key).map(|text| text.to_ascii_lowercase());
    let endpoint = value(Key::S3Endpoint).or_else(|| value(Key::Endpoint));
    let allows_http = value(Key::Client(ClientConfigKey::AllowHttp))
        .is_some_and(|text| TRUE_VALUES.contains(&text.as_str()));
    match endpoint {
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
        read([(name.into(), value.into())])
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
        ] {
            let error = read_with(name, value).unwrap_err();
            assert!(error.contains(name) && error.contains(expected), "{value:?}: {error}");
            assert!(!error.contains("hunter2"), "{error}");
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
