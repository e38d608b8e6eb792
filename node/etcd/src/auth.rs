//! Authentication of calls.

use axum::http::{HeaderMap, HeaderName, header};
use hearthdb_etcd_api::proto::{AuthenticateRequest, AuthenticateResponse};
use hearthdb_server::connections::connection::Connection;
use hearthdb_server::request::access::authentication::{Claimant, Secret};
use hearthdb_server::request::access::authorization::Authorization;
use hearthdb_server::request::denials::NO_CREDENTIALS;
use hearthdb_server::request::record::RequestRecord;
use hearthdb_state::state::policy::Action;

use crate::call::Call;
use crate::error::{Error, EtcdError};

const TOKEN: HeaderName = HeaderName::from_static("token");

/// Admits the client by the token in `headers` or, if there is none, by its certificate.
pub(super) async fn admit(
    connection: &Connection,
    record: &RequestRecord<'_>,
    headers: &HeaderMap,
    action: Action,
) -> Result<Authorization, Error> {
    let secret = find_token(headers)
        .map_or_else(Secret::Malformed, |it| it.map_or(Secret::None, Secret::Token));
    connection.admit(record, secret, action).await.map_err(|problem| match problem.detail() {
        NO_CREDENTIALS => Error::from_authentication(problem, EtcdError::UserEmpty),
        _ => problem.into(),
    })
}

/// Returns the token in the metadata `token` or `authorization`, where `Bearer` is optional. Some
/// clients send their token twice, but different tokens are rejected: a proxy may have checked
/// a different token than the one that this node would use.
fn find_token(headers: &HeaderMap) -> Result<Option<&str>, &'static str> {
    let values = headers.get_all(TOKEN).into_iter();
    let mut found = None;
    for value in values.chain(headers.get_all(header::AUTHORIZATION)) {
        let text = value.to_str().map_err(|_| "the token is not ASCII")?;
        let token = match text.split_once(' ') {
            Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") => token.trim(),
            _ => text,
        };
        if found.replace(token).is_some_and(|other| other != token) {
            return Err("the call has two different tokens");
        }
    }
    Ok(found)
}

/// Checks a name and its password, and returns the token to send with later calls.
pub(super) async fn authenticate(
    call: &Call,
    AuthenticateRequest { name, password }: AuthenticateRequest,
) -> Result<AuthenticateResponse, Error> {
    let claimant =
        Claimant { node: &call.node, certificate: call.certificate.as_ref(), record: &call.record };
    let token = claimant.log_in(&name, &password).await;
    let token = token.map_err(|it| Error::from_authentication(it, EtcdError::AuthFailed))?;
    let header = call.header(call.store().await?.revision());
    Ok(AuthenticateResponse { header, token: token.ok_or(EtcdError::AuthNotEnabled)? })
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderValue;

    use super::*;

    #[test]
    fn finds_a_single_token() {
        for (metadata, expected) in [
            (&[][..], Some(None)),
            (&[("token", "a")], Some(Some("a"))),
            (&[("authorization", "a")], Some(Some("a"))),
            (&[("authorization", "bearer a"), ("token", "a")], Some(Some("a"))),
            (&[("token", "a"), ("token", "b")], None),
            (&[("token", "a"), ("authorization", "Bearer b")], None),
        ] {
            let mut headers = HeaderMap::new();
            for &(name, value) in metadata {
                headers.append(name, HeaderValue::from_static(value));
            }
            assert_eq!(find_token(&headers).ok(), expected, "{metadata:?}");
        }
    }
}
