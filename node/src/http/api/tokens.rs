//! `/v1/tokens`: API tokens, which are valid on all nodes.

use std::num::NonZeroU64;
use std::time::Duration;

use axum::body::Body;
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use hearth_raft::{KEY_BYTES_MAX, NAME_BYTES_MAX, Op, Rejection, Reply};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::addresses;
use crate::audit::AuditObject;
use crate::http::api::kv::{TimeToLive, checked_ttl};
use crate::http::app::App;
use crate::http::format::Format;
use crate::http::openapi::errors;
use crate::http::problem::{Code, Problem};
use crate::http::request::RequestHead;
use crate::http::request::body::read;
use crate::http::request::caller::Caller;
use crate::http::request::parameters::{duration, no_query};
use crate::http::request::path::percent_decoded;
use crate::http::request::write::WriteOptions;
use crate::security::grant::{Grant, Role};
use crate::security::tokens::{Kept, Token};

/// Memory for one listed token, excluding its name and prefixes.
const ITEM_BYTES: usize = 256;
/// Maximum number of prefixes of one token.
const PREFIXES_MAX: usize = 32;

errors!(CreateErrors: InvalidParameter, InvalidBody, Impossible, NameTaken, TokensFull, BodyTooLarge, Overloaded, NoLeader,
    OutcomeUnknown, StorageFull);
errors!(ListErrors: InvalidParameter, Overloaded, NoLeader);
errors!(RevokeErrors: InvalidParameter, InvalidName, TokenNotFound, TokenConfigured, Overloaded, NoLeader, OutcomeUnknown);

/// What a new token is to be.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct NewToken {
    /// Unique among the tokens: 1 to 64 letters, digits, dots, dashes and underscores.
    #[schema(pattern = "^[A-Za-z0-9._-]{1,64}$")]
    name: String,
    /// Each may do what those before it may.
    role: Role,
    /// What the keys and names begin with that it is for; all without any. Not for `admin`.
    #[serde(default)]
    #[schema(max_items = 32, min_length = 1, max_length = 1024)]
    prefixes: Vec<String>,
    /// Like `30d`: it ends after that time. Without it, only when it is revoked.
    #[schema(inline, value_type = Option<TimeToLive>)]
    ttl: Option<String>,
}

/// A new token, with its secret.
#[derive(Serialize, ToSchema)]
pub(crate) struct CreatedToken {
    #[serde(flatten)]
    about: AboutToken,
    /// For `Authorization: Bearer`. It is told only now.
    token: String,
}

/// A token, without its secret.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct AboutToken {
    id: String,
    name: String,
    /// Null when only a later release can tell: this node does not take the token.
    role: Option<Role>,
    prefixes: Vec<String>,
    /// Null when it stays until it is revoked.
    expires_in_ms: Option<u64>,
    /// Whether it has expired. An expired token of the cluster is listed for up to 30 days.
    expired: bool,
    source: Source,
}

/// Where a token is kept.
#[derive(Debug, Clone, Copy, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum Source {
    /// With the data, on every node.
    Cluster,
    /// In the file of `security.tokens` of this node.
    Configuration,
    /// A client certificate that this file lists. It has no ID, and its expiry is not shown.
    Certificate,
}

/// All tokens.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Tokens {
    /// The store's revision that this reflects.
    revision: u64,
    items: Vec<AboutToken>,
}

/// Create a token
///
/// Every node takes it at once.
#[utoipa::path(
    post, path = "/v1/tokens", tag = "cluster", operation_id = "token_create",
    request_body(content = NewToken),
    responses((status = 201, description = "The token, with its secret", body = CreatedToken), CreateErrors),
)]
pub(crate) async fn create(caller: Caller, head: RequestHead, body: Body) -> Result<Response, Problem> {
    no_query(&head.uri)?;
    if caller.app.access.is_none() {
        // Whoever reaches the node now would have a way in when it is closed.
        let detail =
            "this node asks nobody who they are: set security.tokens first, as hearth security init does";
        return Err(Problem::new(Code::Impossible, detail));
    }
    let (grant, ttl_ms) = read::<NewToken>(&caller, &head, body).await?.checked()?;
    if configured(&caller.app).any(|known| known.name == grant.name) {
        return Err(Rejection::TokenNameTaken.into());
    }
    let token = Token::draw();
    let kept =
        serde_json::to_vec(&Kept::new(grant.clone(), &token)).map_err(|error| Problem::unwritten(&error))?;
    let op = Op::CreateToken { id: token.id.clone(), name: grant.name.clone(), ttl_ms, data: kept.into() };
    WriteOptions::new(&caller, &head.headers, head.sent)?.write(&caller, &op).await?;
    let object = Extension(AuditObject(format!("token {}, role {}", grant.name, grant.role)));
    let about = AboutToken::new(token.id.clone(), grant, ttl_ms.map(NonZeroU64::get), Source::Cluster);
    Ok((StatusCode::CREATED, object, Json(CreatedToken { about, token: token.reveal() })).into_response())
}

/// List the tokens
///
/// Without their secrets, which nobody has but their holders.
#[utoipa::path(
    get, path = "/v1/tokens", tag = "cluster", operation_id = "token_list",
    responses((status = 200, description = "All of them", body = Tokens), ListErrors),
)]
pub(crate) async fn list(caller: Caller, uri: Uri) -> Result<Response, Problem> {
    no_query(&uri)?;
    let store = caller.store().await?;
    let view = caller.linearizable_view().await?;
    let size_bytes =
        |view: &hearth_raft::State| view.tokens().map(|token| ITEM_BYTES + 2 * token.data.len()).sum();
    let (view, reservation) = caller.reserve_response(view, size_bytes).await?;
    let clock_ms = store.clock_ms(&view);
    let mut items: Vec<AboutToken> = configured(&caller.app).collect();
    for token in view.tokens() {
        let id = token.id.to_owned();
        let left_ms = token.expires_at_ms.map(|at_ms| at_ms.saturating_sub(clock_ms));
        items.push(match serde_json::from_slice::<Kept>(token.data) {
            Ok(kept) => AboutToken::new(id, kept.grant, left_ms, Source::Cluster),
            Err(_) => AboutToken {
                name: token.name.to_owned(),
                expired: token.has_expired(clock_ms),
                id,
                role: None,
                prefixes: Vec::new(),
                expires_in_ms: left_ms,
                source: Source::Cluster,
            },
        });
    }
    items.sort_by(|a, b| a.name.cmp(&b.name));
    reservation.into_response(&Tokens { revision: view.revision(), items }, Format::Json)
}

/// Revoke a token
///
/// No node takes it any more.
#[utoipa::path(
    delete, path = "/v1/tokens/{token}", tag = "cluster", operation_id = "token_revoke",
    params(("token" = String, Path, description = "Its name or id", min_length = 1)),
    responses((status = 204, description = "It is gone"), RevokeErrors),
)]
pub(crate) async fn revoke(
    caller: Caller,
    RequestHead { uri, headers, sent }: RequestHead,
) -> Result<StatusCode, Problem> {
    no_query(&uri)?;
    let raw = uri.path().strip_prefix("/v1/tokens/").unwrap_or_default();
    let wanted = percent_decoded("token", Code::InvalidName, raw)?;
    if (1..=NAME_BYTES_MAX).contains(&wanted.len()) {
        let op = Op::RevokeToken { name_or_id: wanted.to_string() };
        let (written, _) = WriteOptions::new(&caller, &headers, sent)?.write(&caller, &op).await?;
        if written.reply == (Reply::Deleted { existed: true }) {
            return Ok(StatusCode::NO_CONTENT);
        }
    }
    if configured(&caller.app).any(|known| known.id == wanted || known.name == wanted) {
        let detail = format!(
            "{wanted} is in the nodes' security.tokens file. Run `hearth security revoke` and copy tokens.toml to every node"
        );
        return Err(Problem::new(Code::TokenConfigured, detail));
    }
    Err(Problem::new(Code::TokenNotFound, format!("token: {wanted:?} is neither a name nor an id of one")))
}

fn configured(app: &App) -> impl Iterator<Item = AboutToken> {
    let all = app.access.as_ref().map(|access| access.configured()).unwrap_or_default();
    let tokens = all.into_iter().map(|(id, grant, left)| {
        let left_ms = left.map(|left| u64::try_from(left.as_millis()).unwrap_or(u64::MAX));
        AboutToken::new(id, grant, left_ms, Source::Configuration)
    });
    let certificates = app.access.iter().flat_map(|access| access.certificates()).map(|entry| AboutToken {
        id: String::new(),
        name: entry.name,
        role: entry.role,
        prefixes: Vec::new(),
        expires_in_ms: None,
        expired: false,
        source: Source::Certificate,
    });
    tokens.chain(certificates)
}

impl AboutToken {
    fn new(id: String, grant: Grant, expires_in_ms: Option<u64>, source: Source) -> Self {
        let Grant { name, role, prefixes } = grant;
        Self {
            id,
            name,
            role: Some(role),
            prefixes,
            expires_in_ms,
            expired: expires_in_ms == Some(0),
            source,
        }
    }
}

impl NewToken {
    fn checked(self) -> Result<(Grant, Option<NonZeroU64>), Problem> {
        let invalid = |detail: String| Problem::new(Code::InvalidBody, detail);
        let name = addresses::name(&self.name).map_err(|error| invalid(format!("name: {error}")))?;
        if self.role == Role::Admin && !self.prefixes.is_empty() {
            return Err(invalid("prefixes: an admin may do everything".to_owned()));
        }
        if self.prefixes.len() > PREFIXES_MAX {
            return Err(invalid(format!("prefixes: {}, more than {PREFIXES_MAX}", self.prefixes.len())));
        }
        if let Some(bad) = self.prefixes.iter().find(|prefix| !(1..=KEY_BYTES_MAX).contains(&prefix.len())) {
            return Err(invalid(format!("prefixes: one of {} bytes, not 1 to {KEY_BYTES_MAX}", bad.len())));
        }
        let ttl: Option<Duration> = self
            .ttl
            .as_deref()
            .map(duration)
            .transpose()
            .map_err(|error| invalid(format!("ttl: {error}")))?;
        let grant = Grant { name, role: self.role, prefixes: self.prefixes };
        Ok((grant, ttl.map(checked_ttl).transpose()?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::request::body::parse;

    #[test]
    fn what_a_token_can_be() {
        let checked = |body: &str| parse::<NewToken>(body.as_bytes())?.checked();
        let (grant, ttl_ms) =
            checked(r#"{"name":"ci","role":"write","prefixes":["app/"],"ttl":"30d"}"#).unwrap();
        assert_eq!(
            (grant.role, grant.prefixes, ttl_ms.unwrap().get()),
            (Role::Write, vec!["app/".into()], 2_592_000_000)
        );
        for (body, expected) in [
            (r#"{"role":"read"}"#, "missing field `name`"),
            (r#"{"name":"a","role":"read","role":"admin"}"#, "duplicate field `role`"),
            (r#"{"name":"a b","role":"read"}"#, "name: "),
            (r#"{"name":"a","role":"root"}"#, "unknown variant `root`"),
            (r#"{"name":"a","role":"admin","prefixes":["a"]}"#, "an admin may do everything"),
            (r#"{"name":"a","role":"read","prefixes":[""]}"#, "one of 0 bytes"),
            (r#"{"name":"a","role":"read","ttl":"soon"}"#, "ttl: "),
            (r#"{"name":"a","role":"read","expires":"1d"}"#, "unknown field `expires`"),
        ] {
            let problem = format!("{:?}", checked(body).unwrap_err());
            assert!(problem.contains(expected), "{body}: {problem}");
        }
    }
}
