//! The HTTP API: a translation between HTTP and the [request layer](hearthdb_server::request).
//!
//! A request passes through these modules in order. [`router`] selects its [`route`]. [`exchange`]
//! assigns its ID and checks its [`permissions`]. The handler is in [`api`], which has one file per
//! resource. It parses its input with [`extract`] and makes a single call to the request layer. The
//! router of an [`application`] bypasses them. [`problem_details`] renders errors.
//! [`routes`] lists all endpoints with their required permissions. A test generates `openapi.json`
//! from it and the handlers.
//!
//! **Invariants.** Every response of the API to a valid HTTP request, other than a [`cors`] preflight, carries
//! `Hearth-Node` and `Hearth-Request-Id`, and every error in it is `application/problem+json` and
//! states whether the request was applied. Limits on headers, bodies, waits and store operations
//! are enforced before memory is allocated for them.

#![allow(
    missing_docs,
    rustdoc::private_intra_doc_links,
    reason = "many items are public only for the crates above this one"
)]
#![cfg_attr(test, allow(dead_code, reason = "nothing reads the types that describe parameters"))]

mod api;
pub mod application;
mod cors;
pub mod endpoint;
mod exchange;
pub mod extract;
mod openapi;
pub mod permissions;
mod problem_details;
mod request_span;
mod response;
mod revocable;
mod route;
pub mod router;
pub mod routes;
