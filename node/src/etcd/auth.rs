//! Authentication of calls, with the tokens and client certificates of the HTTP API.
//!
//! etcd's clients exchange a user name and a password for a token. Here the user is a token's name
//! and the password is the token, which `Authenticate` returns unchanged. It is therefore valid on
//! every node, until it is revoked or expires.

use std::net::IpAddr;

use axum::http::{HeaderMap, HeaderName, header};
use hearth_etcd::proto::{AuthenticateRequest, AuthenticateResponse};

use crate::etcd::call::Call;
use crate::etcd::error::{Error, EtcdError};
use crate::request::access::{AccessControl, ClientIdentity, PresentedToken};
use crate::server::connection::Connection;

const TOKEN: HeaderName = HeaderName::from_static("token");

/// Identifies the client by the token in `headers` or, if there is none, by its certificate.
pub(super) async fn identify(
    access: &AccessControl,
    connection: &Connection,
    address: IpAddr,
    headers: &HeaderMap,
) -> Result<ClientIdentity, Error> {
    let (token, certificate) = (find_token(headers), connection.certificate());
    let is_anonymous = token == Ok(None) && certificate.is_none();
    let identity = access.authenticate(token, certificate, address, &connection.server.app.store);
    identity.await.map_err(|problem| {
        if is_anonymous {
            Error::from_authentication(problem, EtcdError::UserEmpty)
        } else {
            problem.into()
        }
    })
}

/// Returns the token in the metadata `token` or `authorization`, where `Bearer` is optional. Some
/// clients send their token twice, but different tokens are rejected: a proxy may have checked
/// a different token than the one that this node would use.
fn find_token(headers: &HeaderMap) -> PresentedToken<'_> {
    let values = headers.get_all(TOKEN).into_iter();
    let mut found = None;
    for value in values.chain(headers.get_all(header::AUTHORIZATION)) {
        let text = value.to_str().map_err(|_| "the token is not ASCII")?;
        let token = match text.split_once(' ') {
            Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") => token,
            _ => text,
        };
        if found.replace(token).is_some_and(|other| other != token) {
            return Err("the call has two different tokens");
        }
    }
    Ok(found)
}

/// Checks a token's name and secret, and returns the token to send with later calls.
pub(super) async fn authenticate(
    call: &Call,
    AuthenticateRequest { name, password }: AuthenticateRequest,
) -> Result<AuthenticateResponse, Error> {
    let access = call.app.access.as_ref().ok_or(EtcdError::AuthNotEnabled)?;
    let identity = access.authenticate_token(&password, call.record.address, &call.app.store);
    let checked = identity.await.and_then(|identity| match identity.grant.name == name {
        true => Ok(()),
        false => Err(access.deny_credentials("the token has a different name")),
    });
    checked.map_err(|problem| Error::from_authentication(problem, EtcdError::AuthFailed))?;
    Ok(AuthenticateResponse {
        header: call.header(call.store().await?.revision()),
        token: password,
    })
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
