//! The endpoints of the Python service.
//!
//! | Endpoint | In the Python service | Here |
//! |---|---|---|
//! | `GET /cpu` | sums 100,000 random integers | [`compute`] |
//! | `GET /local_program` | runs a program, and returns its exit status | [`compute`] |
//! | `PUT /age` | inserts a row into PostgreSQL | [`age`] |
//! | `GET /age/{name}` | selects the rows, through a cache in each process | [`age`] |
//!
//! `openapi.json` describes them, and is edited by hand. The tests check it against the responses.

pub mod age;
mod age_snapshot;
pub mod compute;
