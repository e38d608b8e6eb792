//! Routes that require a role. They are admitted, audited and revoked by the same calls as Hearth's
//! own routes.

use std::sync::Arc;
use std::task::{Context, Poll};

use axum::extract::{FromRequestParts, Request};
use axum::http::header::{FORWARDED, UPGRADE};
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use futures_util::future::BoxFuture;
use hearthdb_server::connections::connection::Connection;
use hearthdb_server::request::access::authentication::Secret;
use hearthdb_server::request::access::authorization::Authorization;
use hearthdb_server::request::problem::Problem;
use hearthdb_server::request::record::{Completion, RequestRecord};
use hearthdb_server::transactions::rights::Scope;
use hearthdb_state::state::policy::Action;
use hearthdb_store::{Code, Error};
use tower::{Layer, Service};

use crate::application::{Exchange, label, scoped, tunnel};
use crate::exchange::find_secret;
use crate::revocable;

/// A layer that admits only the clients with this role in the cluster, as in
/// `router.route_layer(Role::Write)`. Put a `CorsLayer` outside it, because a preflight request has
/// no credentials.
///
/// Behind it, a handler can extract its [`Principal`]. Every `Store` acts as the client, within the
/// client's key prefixes, also one that the setup has put into `State`. For more rights, call
/// [`as_application`](hearthdb_store::Store::as_application). Denials are audited. A revocation ends the
/// handler, its streams and its WebSocket.
///
/// A store that the handler extracts or clones keeps the client's rights in a spawned task, such as that
/// of a WebSocket. In such a task, any other store fails with [`Code::Internal`], as does one within a
/// shared `Arc`.
///
/// While a cluster has no tokens, client certificates or users, nobody has a role. The exception is a
/// node with `app.open_roles`, as under `dev` and in a `testing::Cluster`, where every direct client
/// of a loopback `app.listen` has every role.
///
/// # Responses
/// 401 without valid credentials, 403 without the role, and 503 while the node does not know the
/// access policy. Unless it has a bearer token, a request from a page on another site gets 403 if
/// it could have effects or opens a WebSocket, except for the sites in `http.cors_origins`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Role {
    /// `read`, `write` or `admin`, or a user with a read permission.
    Read,
    /// `write` or `admin`, or a user with a write permission.
    Write,
    /// `admin`, or a user with the role `root`. Every request is audited.
    Admin,
}

impl<S> Layer<S> for Role {
    type Service = RequireRole<S>;

    fn layer(&self, inner: S) -> RequireRole<S> {
        RequireRole { role: *self, inner }
    }
}

/// The service of a [`Role`].
#[derive(Debug, Clone)]
pub struct RequireRole<S> {
    role: Role,
    inner: S,
}

impl<S> Service<Request> for RequireRole<S>
where
    S: Service<Request, Response: IntoResponse, Error: Send, Future: Send> + Clone + Send + 'static,
{
    type Response = Response;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<Response, S::Error>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request) -> Self::Future {
        // The original is the one that is ready.
        let Self { role, mut inner } = std::mem::replace(self, self.clone());
        Box::pin(role.guard(request, move |request| async move {
            inner.call(request).await.map(IntoResponse::into_response)
        }))
    }
}

/// Marks a denial, so that an outer [`Role`] does not audit it again.
#[derive(Clone)]
struct Audited;

impl Role {
    /// Runs `handler` for as long as the client has this role, and audits the outcome.
    async fn guard<E, F: Future<Output = Result<Response, E>>>(
        self,
        request: Request,
        handler: impl FnOnce(Request) -> F,
    ) -> Result<Response, E> {
        let (mut head, body) = request.into_parts();
        let exchange = match Exchange::of(&head.extensions) {
            Ok(exchange) => Arc::clone(exchange),
            Err(error) => return Ok(error.into_response()),
        };
        let Exchange { connection, client, method, store, .. } = &*exchange;
        let (node, route) = (&connection.server.node, head.extensions.get().cloned());
        let record = RequestRecord::new(
            exchange.request_id(),
            *client,
            method.as_str(),
            label(route.as_ref()),
        );
        let handled = async {
            let authorization = self.admit(connection, &record, &head).await?;
            if self == Self::Admin {
                record.audit("application".to_owned());
            }
            head.extensions.insert(Principal(authorization.principal_name().map(Into::into)));
            head.extensions.insert(store.acting_as(authorization.clone()));
            tunnel::intercept(&mut head.extensions, node, &authorization).await?;
            let wrap = |body| revocable::body(body, node, &authorization);
            let scope = Scope::of_client(node, authorization.clone()).await;
            let scope = scope.map_err(Error::internal)?;
            let handler = handler(Request::from_parts(head, wrap(body)));
            let response = tokio::select! {
                biased;
                response = scoped::future(scope.clone(), handler) => response,
                problem = authorization.revoked(node) => return Err(problem.with_unknown_outcome()),
            };
            authorization.check(node, None).map_err(Problem::with_unknown_outcome)?;
            Ok(response.map(|response| response.map(|body| wrap(scoped::body(scope, body)))))
        };
        let mut response =
            handled.await.unwrap_or_else(|it| Ok(it.into_public_error().into_response()))?;
        let is_audited = response.status().is_client_error()
            && response.extensions_mut().insert(Audited).is_some();
        let status = response.status();
        let error = response.extensions().get::<Error>().filter(|_| !is_audited);
        // The application's own 401 or 403 is no denial by the policy.
        if error.is_some() || self == Self::Admin {
            let (code, reason) = (error.map(Error::code), error.map_or_default(Error::full_detail));
            record
                .audit_outcome(node, Completion { status, code, reason, ..Completion::default() });
        }
        Ok(response)
    }

    async fn admit(
        self,
        connection: &Connection,
        record: &RequestRecord<'_>,
        Parts { method, uri, headers, .. }: &Parts,
    ) -> Result<Authorization, Problem> {
        let (server, secret) = (&connection.server, find_secret(headers));
        let action = match self {
            Self::Read => Action::ReadRoute,
            Self::Write => Action::Write,
            Self::Admin => Action::Administer,
        };
        let authorization = connection.admit(record, secret, action).await?;
        if authorization.principal_name().is_none() {
            // A loopback address proves nothing, because a proxy need not reveal itself.
            if !server.has_open_roles {
                let detail = "this route requires a role, but the cluster has no credentials. Set \
                    security.tokens with `hearth security init` or, on a development machine, \
                    app.open_roles";
                return Err(Problem::new(Code::Unauthenticated, detail));
            }
            let is_proxied =
                headers.contains_key("x-forwarded-for") || headers.contains_key(FORWARDED);
            if server.is_for_application() && (is_proxied || !server.is_loopback) {
                let detail = "this route requires a role, but the cluster has no credentials, so it \
                    admits only direct clients of a loopback app.listen. Set \
                    security.tokens with `hearth security init`";
                return Err(Problem::new(Code::Unauthenticated, detail));
            }
            server.check_host(uri, headers)?;
        }
        // A browser adds any credentials but a token by itself, and lets any page read a WebSocket.
        let is_harmless = self == Self::Read && method.is_safe() && !headers.contains_key(UPGRADE);
        if !is_harmless && !matches!(secret, Secret::Token(_)) {
            server.check_origin(uri, headers)?;
        }
        Ok(authorization)
    }
}

/// Extracts the client that a [`Role`] has admitted. On a route without one, the response is 500.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Principal(Option<String>);

impl Principal {
    /// Returns the name of the token, user or certificate, or `None` in a cluster without
    /// credentials.
    pub fn name(&self) -> Option<&str> {
        self.0.as_deref()
    }
}

impl<S: Sync> FromRequestParts<S> for Principal {
    type Rejection = Error;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Error> {
        let detail = "this route has no principal. Add a Role to it as a layer";
        parts.extensions.get().cloned().ok_or_else(|| Error::new(Code::Internal, detail))
    }
}
