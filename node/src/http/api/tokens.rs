//! `/v1/tokens`: API tokens, which are valid on all nodes.

use std::num::NonZeroU64;

use axum::body::Body;
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use hearth_api::tokens::{CreatedToken, NewToken, TokenInfo, TokenList, TokenSource};
use hearth_raft::{KEY_BYTES_MAX, NAME_BYTES_MAX, Op, Rejection, Reply};

use crate::addresses;
use crate::http::api::kv::validate_ttl;
use crate::http::extract::RequestHead;
use crate::http::extract::body::{invalid_body, receive_json};
use crate::http::extract::write::WriteOptions;
use crate::http::format::Format;
use crate::http::openapi::errors;
use crate::http::response::AuditObject;
use crate::request::app::App;
use crate::request::caller::Caller;
use crate::request::problem::{Code, Problem};
use crate::security::grant::{Grant, Role};
use crate::security::tokens::{Token, TokenRecord};
use crate::server::parameters::{parse_duration, percent_decode, reject_query};

/// Memory for one listed token, excluding its name and prefixes.
const ITEM_BYTES: usize = 256;
/// Maximum number of prefixes of one token.
const PREFIXES_MAX: usize = 32;

errors!(CreateErrors: InvalidParameter, InvalidBody, InvalidChange, NameTaken, TokensFull,
    BodyTooLarge, Overloaded, NoLeader, OutcomeUnknown, StorageFull);
errors!(ListErrors: InvalidParameter, Overloaded, NoLeader);
errors!(RevokeErrors: InvalidParameter, InvalidName, TokenNotFound, TokenConfigured, Overloaded,
    NoLeader, OutcomeUnknown);

/// Create a token
///
/// All nodes accept the token immediately.
#[utoipa::path(
    post, path = "/v1/tokens", tag = "cluster", operation_id = "token_create",
    request_body(content = NewToken),
    responses(
        (status = 201, description = "The token, with its secret", body = CreatedToken),
        CreateErrors
    ),
)]
pub(crate) async fn create(
    caller: Caller,
    head: RequestHead,
    body: Body,
) -> Result<Response, Problem> {
    reject_query(&head.uri)?;
    if caller.identity.is_none() {
        // Otherwise, anyone who can reach the node now could keep access after authentication is
        // enabled.
        let detail = "cannot create a token while authentication is disabled. Set \
            security.tokens first, for example with hearth security init";
        return Err(Problem::new(Code::InvalidChange, detail));
    }
    let (grant, ttl_ms) = validate_token_request(receive_json(&caller, &head, body).await?)?;
    if configured_tokens(&caller.app).any(|known| known.name == grant.name) {
        return Err(Rejection::TokenNameTaken.into());
    }
    let token = Token::generate();
    let stored = serde_json::to_vec(&TokenRecord::new(grant.clone(), &token))
        .map_err(|error| Problem::serialization_failed(&error))?;
    let op = Op::CreateToken {
        id: token.id.clone(),
        name: grant.name.clone(),
        ttl_ms,
        data: stored.into(),
    };
    WriteOptions::new(&caller, &head)?.write(&caller, &op).await?;
    let object = Extension(AuditObject(format!("token {}, role {}", grant.name, grant.role)));
    let info =
        token_info(token.id.clone(), grant, ttl_ms.map(NonZeroU64::get), TokenSource::Cluster);
    Ok((StatusCode::CREATED, object, Json(CreatedToken { info, token: token.reveal() }))
        .into_response())
}

/// List tokens
///
/// Secrets are not included, because the cluster does not store them.
#[utoipa::path(
    get, path = "/v1/tokens", tag = "cluster", operation_id = "token_list",
    responses((status = 200, description = "All tokens", body = TokenList), ListErrors),
)]
pub(crate) async fn list(caller: Caller, uri: Uri) -> Result<Response, Problem> {
    reject_query(&uri)?;
    let store = caller.store().await?;
    let view = caller.linearizable_view().await?;
    let size_bytes = |view: &hearth_raft::State| {
        view.tokens().map(|token| ITEM_BYTES + 2 * token.data.len()).sum()
    };
    let (view, reservation) = caller.reserve_response(view, size_bytes).await?;
    let clock_ms = store.clock_ms(&view);
    let mut items: Vec<TokenInfo> = configured_tokens(&caller.app).collect();
    for token in view.tokens() {
        let id = token.id.to_owned();
        let remaining_ms = token.expires_at_ms.map(|at_ms| at_ms.saturating_sub(clock_ms));
        items.push(match serde_json::from_slice::<TokenRecord>(token.data) {
            Ok(stored) => token_info(id, stored.grant, remaining_ms, TokenSource::Cluster),
            Err(_) => TokenInfo {
                name: token.name.to_owned(),
                expired: token.has_expired(clock_ms),
                id,
                role: None,
                prefixes: Vec::new(),
                expires_in_ms: remaining_ms,
                source: TokenSource::Cluster,
            },
        });
    }
    items.sort_by(|a, b| a.name.cmp(&b.name));
    reservation.into_response(&TokenList { revision: view.revision(), items }, Format::Json)
}

/// Revoke a token
///
/// No node accepts the token afterwards.
#[utoipa::path(
    delete, path = "/v1/tokens/{token}", tag = "cluster", operation_id = "token_revoke",
    params(("token" = String, Path, description = "The token's name or ID", min_length = 1)),
    responses((status = 204, description = "The token was revoked"), RevokeErrors),
)]
pub(crate) async fn revoke(caller: Caller, head: RequestHead) -> Result<StatusCode, Problem> {
    reject_query(&head.uri)?;
    let raw = head.uri.path().strip_prefix("/v1/tokens/").unwrap_or_default();
    let name_or_id = percent_decode("token", Code::InvalidName, raw)?;
    if (1..=NAME_BYTES_MAX).contains(&name_or_id.len()) {
        let op = Op::RevokeToken { name_or_id: name_or_id.to_string() };
        let (written, _) = WriteOptions::new(&caller, &head)?.write(&caller, &op).await?;
        if written.reply == (Reply::Deleted { existed: true }) {
            return Ok(StatusCode::NO_CONTENT);
        }
    }
    if configured_tokens(&caller.app)
        .any(|known| known.id == name_or_id || known.name == name_or_id)
    {
        let detail = format!(
            "{name_or_id} is in the nodes' security.tokens file. Run `hearth security revoke` and \
             copy tokens.toml to every node"
        );
        return Err(Problem::new(Code::TokenConfigured, detail));
    }
    Err(Problem::new(
        Code::TokenNotFound,
        format!("token: no token has the name or ID {name_or_id:?}"),
    ))
}

fn configured_tokens(app: &App) -> impl Iterator<Item = TokenInfo> {
    let all = app.access.configured_tokens();
    let tokens = all.into_iter().map(|(id, grant, remaining)| {
        let remaining_ms =
            remaining.map(|remaining| u64::try_from(remaining.as_millis()).unwrap_or(u64::MAX));
        token_info(id, grant, remaining_ms, TokenSource::Configuration)
    });
    let certificates = app.access.certificates().into_iter().map(|entry| TokenInfo {
        id: String::new(),
        name: entry.name,
        role: entry.role,
        prefixes: Vec::new(),
        expires_in_ms: None,
        expired: false,
        source: TokenSource::Certificate,
    });
    tokens.chain(certificates)
}

fn token_info(
    id: String,
    grant: Grant,
    expires_in_ms: Option<u64>,
    source: TokenSource,
) -> TokenInfo {
    let Grant { name, role, prefixes } = grant;
    TokenInfo {
        id,
        name,
        role: Some(role),
        prefixes,
        expires_in_ms,
        expired: expires_in_ms == Some(0),
        source,
    }
}

fn validate_token_request(request: NewToken) -> Result<(Grant, Option<NonZeroU64>), Problem> {
    let name = addresses::parse_name(&request.name)
        .map_err(|error| invalid_body(format!("name: {error}")))?;
    if request.role == Role::Admin && !request.prefixes.is_empty() {
        return Err(invalid_body(
            "prefixes: not allowed for the admin role, which has access to everything",
        ));
    }
    if request.prefixes.len() > PREFIXES_MAX {
        return Err(invalid_body(format!(
            "prefixes: {} prefixes; the limit is {PREFIXES_MAX}",
            request.prefixes.len()
        )));
    }
    if let Some(bad) =
        request.prefixes.iter().find(|prefix| !(1..=KEY_BYTES_MAX).contains(&prefix.len()))
    {
        return Err(invalid_body(format!(
            "prefixes: a prefix has {} bytes; each must have 1 to {KEY_BYTES_MAX}",
            bad.len()
        )));
    }
    let ttl = request
        .ttl
        .as_deref()
        .map(parse_duration)
        .transpose()
        .map_err(|error| invalid_body(format!("ttl: {error}")))?;
    let grant = Grant { name, role: request.role, prefixes: request.prefixes };
    Ok((grant, ttl.map(validate_ttl).transpose()?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::extract::body::parse_json;

    #[test]
    fn parses_new_token() {
        let validated = |body: &str| validate_token_request(parse_json(body.as_bytes())?);
        let (grant, ttl_ms) =
            validated(r#"{"name":"ci","role":"write","prefixes":["app/"],"ttl":"30d"}"#).unwrap();
        assert_eq!(
            (grant.role, grant.prefixes, ttl_ms.unwrap().get()),
            (Role::Write, vec!["app/".into()], 2_592_000_000)
        );
    }
}
