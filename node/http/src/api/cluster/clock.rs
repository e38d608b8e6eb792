//! `GET /v1/cluster/clock`

use axum::Json;
use axum::http::Uri;
use hearthdb_api::cluster::ClusterClock;
use hearthdb_server::connections::parameters::reject_query;
use hearthdb_server::request::caller::Caller;
use hearthdb_server::request::problem::Problem;
use hearthdb_server::status::jobs::cluster_clock;

use crate::openapi::errors;

errors!(ClockErrors: InvalidParameter, Overloaded, NoLeader);

/// Read the cluster clock
///
/// A client adds the delay of a job to this clock, which may differ from every wall clock.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/cluster/clock", tag = "cluster", operation_id = "cluster_clock",
    responses((status = 200, description = "The cluster clock", body = ClusterClock), ClockErrors),
))]
pub(crate) async fn clock(caller: Caller, uri: Uri) -> Result<Json<ClusterClock>, Problem> {
    reject_query(&uri)?;
    // A node that has just started may know neither the clock nor the level.
    drop(caller.linearizable_view().await?);
    Ok(Json(cluster_clock(caller.store().await?)))
}
