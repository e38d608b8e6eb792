//! The HTTP API and its server.
//!
//! A request passes through these modules in order. [`server`] accepts the connection, routes the
//! request, assigns its ID, enforces limits and records metrics. The handler is in [`api`], which
//! has one file per resource. It parses its input with [`request`] and makes a single call to the
//! store or the compute endpoints. [`problem`] converts errors to problem details. [`routes`]
//! lists all endpoints with their required permissions, and is the source of the OpenAPI document.
//!
//! Dependencies also run in one direction: [`server`] → [`routes`] → [`api`] → [`openapi`] →
//! [`endpoint`] → [`permissions`] → [`request`] → [`app`] (the handlers' shared state) →
//! [`problem`].
//!
//! **Invariants.** Every response carries `Hearth-Node` and `Hearth-Request-Id`. Every error is
//! `application/problem+json` and states whether the request was applied, even if the request was
//! not valid HTTP. Limits on headers, bodies, waits and store operations are enforced before memory
//! is allocated for them.

pub(crate) mod api;
pub(crate) mod endpoint;
pub(crate) mod extract;
pub(crate) mod format;
pub(crate) mod openapi;
pub(crate) mod permissions;
pub(crate) mod response;
pub(crate) mod routes;
