//! The part of `GET /v1/cluster` that describes how each node serves its clients.

use serde::{Deserialize, Serialize};

/// The `program` of a node that has no `compute.local_program_path`. A path is always absolute.
pub const BUNDLED_PROGRAM: &str = "bundled";

/// How a node serves its clients.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ServiceStatus {
    /// The path of the program that `/local_program` runs, or `bundled`. Absent in an application.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub program: Option<String>,
    /// The reason why the node refuses to run that program. Absent if it runs it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub program_error: Option<String>,
    /// The kinds of failure since the node started, the latest first: those of the last minute, and
    /// earlier ones up to a total of 10. At most 32, and absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failures: Vec<RequestFailure>,
}

/// The requests to one route that have failed with the same server error, or were refused because of
/// overload.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RequestFailure {
    /// The route template, or the name of the etcd method.
    pub route: String,
    /// The HTTP status, or its equivalent for a gRPC call.
    pub status: u16,
    /// The error code. Absent if an application has responded without one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<String>,
    /// Number of such failures in the last minute.
    pub last_minute: u64,
    /// The time of the latest, in RFC 3339 format.
    pub time: String,
    /// The ID of the latest that was logged. Absent for overload, which is not logged, and if the
    /// principal may not read the logs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request_id: Option<String>,
    /// The beginning of the cause. Absent if the principal may not read the logs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// A compute-only node that is connected to the responding member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ComputeNode {
    /// Its name, followed by `@` and its address if another node has the same name.
    pub name: String,
    /// The client address, as `host:port`.
    pub http: String,
    /// How it serves its clients. Absent if it did not respond in time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<ServiceStatus>,
}
