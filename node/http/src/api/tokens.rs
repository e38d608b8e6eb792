//! `/v1/tokens`: API tokens, which are valid on all nodes.

use std::num::NonZeroU64;
use std::time::SystemTime;

use axum::body::Body;
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use hearthdb_api::text::quantity::parse_duration;
use hearthdb_api::tokens::{
    CreatedToken, NewToken, Role, TokenInfo, TokenList, TokenSource, redact,
};
use hearthdb_model::limits::KEY_BYTES_MAX;
use hearthdb_server::addresses;
use hearthdb_server::connections::parameters::{percent_decode, reject_query};
use hearthdb_server::request::caller::Caller;
use hearthdb_server::request::node_state::NodeState;
use hearthdb_server::request::problem::{Code, Problem};
use hearthdb_server::security::tokens::{Token, TokenRecord};
use hearthdb_state::command::op::Op;
use hearthdb_state::command::principal::Grant;
use hearthdb_state::command::reply::{Rejection, Reply};
use hearthdb_state::state::auth::StoredToken;
use hearthdb_state::state::contents::State;

use crate::api::kv::validate_ttl;
use crate::extract::RequestHead;
use crate::extract::body::{invalid_body, receive_json};
use crate::extract::write::WriteOptions;
use crate::openapi::errors;
use crate::response::AuditObject;

/// Memory for one listed token, excluding its name and prefixes.
const ITEM_BYTES: usize = 256;
/// Maximum number of prefixes of one token.
const PREFIXES_MAX: usize = 32;

errors!(CreateErrors: InvalidParameter, InvalidBody, Forbidden, NameTaken, TokensFull,
    BodyTooLarge, Overloaded, NoLeader, OutcomeUnknown, StorageFull);
errors!(ListErrors: InvalidParameter, Overloaded, NoLeader);
errors!(RevokeErrors: InvalidParameter, InvalidName, TokenNotFound, TokenConfigured, Overloaded,
    NoLeader, OutcomeUnknown);

/// Create a token
///
/// All nodes accept the token immediately.
#[cfg_attr(test, utoipa::path(
    post, path = "/v1/tokens", tag = "cluster", operation_id = "token_create",
    request_body(content = NewToken),
    responses(
        (status = 201, description = "The token, with its secret", body = CreatedToken),
        CreateErrors
    ),
))]
pub async fn create(caller: Caller, head: RequestHead, body: Body) -> Result<Response, Problem> {
    reject_query(&head.uri)?;
    let (grant, ttl_ms) = validate_token_request(receive_json(&caller, &head, body).await?)?;
    if configured_credentials(&caller.node).iter().any(|known| known.name == grant.name) {
        return Err(Rejection::TokenNameTaken.into());
    }
    let token = Token::generate();
    let stored = serde_json::to_vec(&TokenRecord::new(grant.clone(), &token))
        .map_err(|error| Problem::serialization_failed(&error))?;
    let op = Op::CreateToken {
        id: token.id.clone(),
        name: grant.name.to_string(),
        ttl_ms,
        data: stored.into(),
    };
    WriteOptions::new(&head)?.write(&caller, &op).await?;
    let object = Extension(AuditObject(format!("token {}, role {}", grant.name, grant.role)));
    let info =
        token_info(token.id.clone(), grant, ttl_ms.map(NonZeroU64::get), TokenSource::Cluster);
    Ok((StatusCode::CREATED, object, Json(CreatedToken { info, token: token.reveal() }))
        .into_response())
}

/// List tokens
///
/// Secrets are not included, because the cluster does not store them.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/tokens", tag = "cluster", operation_id = "token_list",
    responses((status = 200, description = "All tokens", body = TokenList), ListErrors),
))]
pub async fn list(caller: Caller, uri: Uri) -> Result<Response, Problem> {
    reject_query(&uri)?;
    let store = caller.store().await?;
    let view = caller.linearizable_view().await?;
    let size_bytes =
        |view: &State| view.tokens().map(|token| ITEM_BYTES + 2 * token.data.len()).sum();
    let (view, reservation) = caller.reserve_response(view, size_bytes).await?;
    let clock_ms = store.clock_ms(&view);
    let mut items = configured_credentials(&caller.node);
    items.extend(view.tokens().map(|token| stored_token_info(&token, clock_ms)));
    items.sort_by(|a, b| a.name.cmp(&b.name));
    reservation.into_response(&TokenList { revision: view.revision(), items })
}

/// Revoke a token
///
/// No node accepts the token afterwards.
#[cfg_attr(test, utoipa::path(
    delete, path = "/v1/tokens/{token}", tag = "cluster", operation_id = "token_revoke",
    params(("token" = String, Path, description = "The token's name or ID", min_length = 1)),
    responses((status = 204, description = "The token was revoked"), RevokeErrors),
))]
pub(crate) async fn revoke(caller: Caller, head: RequestHead) -> Result<Response, Problem> {
    reject_query(&head.uri)?;
    let raw = head.uri.path().strip_prefix("/v1/tokens/").unwrap_or_default();
    let name_or_id = percent_decode("token", Code::InvalidName, raw)?;
    // The text may be a secret, which must reach neither the Raft log nor an error.
    let is_match = |token: StoredToken<'_>| token.id == name_or_id || token.name == name_or_id;
    if caller.linearizable_view().await?.tokens().any(is_match) {
        let op = Op::RevokeToken { name_or_id: name_or_id.to_string() };
        let (written, _) = WriteOptions::new(&head)?.write(&caller, &op).await?;
        if written.reply == (Reply::Deleted { existed: true }) {
            let object = Extension(AuditObject(format!("token {name_or_id}")));
            return Ok((StatusCode::NO_CONTENT, object).into_response());
        }
    }
    if configured_credentials(&caller.node)
        .iter()
        .any(|known| known.id == name_or_id || known.name == name_or_id)
    {
        let detail = format!(
            "{name_or_id} is in the nodes' security.tokens file. Run `hearth security revoke` and \
             copy tokens.toml to every node"
        );
        return Err(Problem::new(Code::TokenConfigured, detail));
    }
    let detail = "token: no API token has this name or ID. See `hearth token list`. To end a login, \
        change the user's password";
    Err(Problem::new(Code::TokenNotFound, detail))
}

/// Returns the tokens and the unrevoked certificates in this node's `security.tokens`.
fn configured_credentials(node: &NodeState) -> Vec<TokenInfo> {
    let file = node.access.file.load();
    let remaining_ms = |expires_at: SystemTime| {
        let remaining = expires_at.duration_since(SystemTime::now()).unwrap_or_default();
        u64::try_from(remaining.as_millis()).unwrap_or(u64::MAX)
    };
    let tokens = file.tokens.iter().map(|(id, listed)| {
        let (grant, expires_in_ms) =
            (listed.record.grant.clone(), listed.expires_at.map(remaining_ms));
        token_info(id.clone(), grant, expires_in_ms, TokenSource::Configuration)
    });
    let certificates = file.certificates.iter().filter(|it| !file.is_certificate_revoked(&it.name));
    let certificates = certificates.map(|certificate| TokenInfo {
        // The API requires this field, although a certificate has no ID.
        id: String::new(),
        name: certificate.name.clone(),
        role: certificate.role,
        prefixes: Vec::new(),
        expires_in_ms: None,
        expired: false,
        source: TokenSource::Certificate,
    });
    tokens.chain(certificates).collect()
}

fn stored_token_info(token: &StoredToken<'_>, clock_ms: u64) -> TokenInfo {
    let id = token.id.to_owned();
    let expires_in_ms = token.expires_at_ms.map(|at_ms| at_ms.saturating_sub(clock_ms));
    match serde_json::from_slice::<TokenRecord>(token.data) {
        Ok(record) => token_info(id, record.grant, expires_in_ms, TokenSource::Cluster),
        // A later release wrote the token. It is listed so that it can be revoked.
        Err(_) => TokenInfo {
            id,
            name: token.name.to_owned(),
            role: None,
            prefixes: Vec::new(),
            expires_in_ms,
            expired: token.has_expired(clock_ms),
            source: TokenSource::Cluster,
        },
    }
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
        name: name.into(),
        role: role.parse().ok(),
        prefixes,
        expires_in_ms,
        expired: expires_in_ms == Some(0),
        source,
    }
}

fn validate_token_request(request: NewToken) -> Result<(Grant, Option<NonZeroU64>), Problem> {
    let name = addresses::parse_name(&request.name)
        .map_err(|error| invalid_body(format!("name: {error}")))?;
    if redact(&name) != name {
        return Err(invalid_body("name: looks like a token, and names are logged. Choose another"));
    }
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
    let role = request.role.to_string().into();
    let grant = Grant { name: name.into(), role, prefixes: request.prefixes };
    Ok((grant, ttl.map(validate_ttl).transpose()?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::extract::body::parse_json;

    #[test]
    fn parses_new_token() {
        let validated = |body: &str| validate_token_request(parse_json(body.as_bytes())?);
        let (grant, ttl_ms) =
            validated(r#"{"name":"ci","role":"write","prefixes":["app/"],"ttl":"30d"}"#).unwrap();
        assert_eq!(
            (grant.role, grant.prefixes, ttl_ms.unwrap().get()),
            ("write".into(), vec!["app/".into()], 2_592_000_000)
        );
        let name = format!("login.YXBw.{}", "aB".repeat(22));
        assert!(validated(&format!(r#"{{"name":"{name}","role":"read"}}"#)).is_err());
    }
}
