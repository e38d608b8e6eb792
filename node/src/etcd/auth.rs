//! Authentication of calls.
//!
//! etcd's clients exchange a user name and a password for a token. An API token can be given as the
//! password of its name, and is returned unchanged.

use std::net::IpAddr;
use std::sync::Arc;

use axum::http::{HeaderMap, HeaderName, header};
use hearth_etcd::proto::{AuthenticateRequest, AuthenticateResponse};

use crate::etcd::call::Call;
use crate::etcd::error::{Error, EtcdError};
use crate::request::access::{ClientIdentity, Secret, UNAUTHENTICATED};
use crate::security::grant::Role;
use crate::security::tokens::Token;
use crate::server::connection::Connection;

const TOKEN: HeaderName = HeaderName::from_static("token");

/// Identifies the client by the token in `headers` or, if there is none, by its certificate.
pub(super) async fn identify(
    connection: &Connection,
    address: IpAddr,
    headers: &HeaderMap,
) -> Result<ClientIdentity, Error> {
    let (token, certificate) = (find_token(headers), connection.certificate());
    let is_anonymous = token == Ok(None) && certificate.is_none();
    let (app, secret) = (&connection.server.app, token.map(|it| it.map(Secret::Token)));
    let mut identity = match app.access.authenticate(secret, certificate, address, &app.store).await
    {
        Err(problem) if is_anonymous => {
            return Err(Error::from_authentication(problem, EtcdError::UserEmpty));
        }
        result => result?,
    };
    // In etcd, every user may use leases, which have no owner.
    if identity.is_ordinary_user() {
        Arc::make_mut(&mut identity.grant).role = Role::Write;
        Arc::make_mut(&mut identity.principal).restricted = false;
    }
    Ok(identity)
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
            Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") => token,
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
    let (access, store, address) = (&call.app.access, call.app.store().await?, call.record.address);
    let token = if Token::parse(password.trim()).is_some() && access.is_required(Some(store)) {
        let identity = access.authenticate_token(&password, address, &call.app.store).await;
        identity.and_then(|identity| match identity.grant.name == name {
            true => Ok(password),
            false => Err(access.deny_credentials("the token has a different name")),
        })
    } else if access.admits(call.certificate.as_ref())
        && !store.linearizable_view(UNAUTHENTICATED).await?.accounts.is_enabled
    {
        return Err(EtcdError::AuthNotEnabled.into());
    } else {
        let login =
            access.log_in(&name, password.as_bytes(), call.certificate.as_ref(), address, store);
        login.await.map(|(_, token)| token)
    };
    let token = token.map_err(|it| Error::from_authentication(it, EtcdError::AuthFailed))?;
    Ok(AuthenticateResponse { header: call.header(store.revision()), token })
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
