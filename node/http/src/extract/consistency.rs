//! The parameters and response headers for the consistency level of a read.

use axum::http::{HeaderMap, HeaderValue};
use hearthdb_api::headers::HEARTH_STALENESS_MS;
use hearthdb_server::request::caller::{Caller, Consistency};
use hearthdb_server::request::problem::Problem;
use hearthdb_state::state::contents::View;

use crate::response::data_headers;

/// OpenAPI description of the mutually exclusive parameters that [`Consistency::from_parameters`]
/// parses.
#[cfg(test)]
#[derive(utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct ReadQuery {
    /// `linearizable` (the default) reflects every write acknowledged before the read started.
    /// `local` reads the state that this node has applied, which may be stale.
    #[param(pattern = "^(linearizable|local)$")]
    consistency: Option<String>,
    /// Maximum staleness, such as `500ms`. The node serves the read locally if it can prove that
    /// its state is no older than this, and otherwise performs a linearizable read. Cannot be
    /// combined with `consistency`.
    #[param(pattern = "^((0*[1-9][0-9]{0,12}|0+)(ms|s|m|h|d|w|y))+$")]
    max_staleness: Option<String>,
}

/// OpenAPI description of the parameter that selects a past revision.
#[cfg(test)]
#[derive(utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct RevisionQuery {
    /// Read the store exactly as it was at this revision, which must not have been compacted.
    #[param(minimum = 1)]
    revision: Option<u64>,
}

/// Calls [`Caller::read`], and returns the view with the response headers of a read at `revision`,
/// or at the view's own.
pub async fn read_view(
    caller: &Caller,
    consistency: Consistency,
    revision: Option<u64>,
) -> Result<(View, HeaderMap), Problem> {
    let read = read_view_for_bulk_work(caller, consistency, revision).await?;
    caller.store().await?.record_client_read();
    Ok(read)
}

/// Like [`read_view`], but leaves the cluster idle.
pub(crate) async fn read_view_for_bulk_work(
    caller: &Caller,
    consistency: Consistency,
    revision: Option<u64>,
) -> Result<(View, HeaderMap), Problem> {
    let (view, age_max) = caller.read(consistency, revision).await?;
    let store = caller.store().await?;
    let mut headers = data_headers(store, revision.unwrap_or(view.revision()));
    if let Some(age_max) = age_max {
        let ms = u64::try_from(age_max.as_millis()).unwrap_or(u64::MAX);
        // Round up, because this is an upper bound.
        headers.insert(HEARTH_STALENESS_MS, HeaderValue::from(ms.saturating_add(1)));
    }
    Ok((view, headers))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use axum::http::Uri;
    use hearthdb_server::connections::parameters::Parameters;
    use proptest::prelude::*;

    use super::*;

    fn from_query(uri: &Uri) -> Result<Consistency, Problem> {
        Consistency::from_parameters(&Parameters::parse(uri, &Consistency::PARAMETERS)?)
    }

    #[test]
    fn parses_consistency_parameters() {
        let parse = |uri| from_query(&Uri::from_static(uri)).unwrap();
        assert_eq!(parse("/k?"), Consistency::Linearizable);
        assert_eq!(parse("/k?consistency=local"), Consistency::Local);
        assert_eq!(
            parse("/k?max_staleness=500ms"),
            Consistency::BoundedStaleness(Duration::from_millis(500))
        );
    }

    proptest! {
        /// No query makes the parser panic, and any accepted query round-trips through its
        /// canonical form.
        #[test]
        fn arbitrary_queries_round_trip(
            query in "((consistency|max_staleness|c|)(=|)\
                (linearizable|local|[0-9]{0,25}(ms|s|h|y|)|\\PC{0,5})(&|)){0,3}"
        ) {
            let Ok(uri) = Uri::try_from(format!("/k?{query}")) else { return Ok(()) };
            let Ok(parsed) = from_query(&uri) else { return Ok(()) };
            let canonical = match parsed {
                Consistency::Linearizable => "consistency=linearizable".to_owned(),
                Consistency::Local => "consistency=local".to_owned(),
                Consistency::BoundedStaleness(time) => {
                    // No number may have more than 13 digits.
                    const YEAR_SECONDS: u64 = 31_557_600;
                    let (seconds, ms) = (time.as_secs(), time.subsec_millis());
                    let (years, seconds) = (seconds / YEAR_SECONDS, seconds % YEAR_SECONDS);
                    format!("max_staleness={years}y{seconds}s{ms}ms")
                }
            };
            let reparsed = from_query(&format!("/k?{canonical}").parse().unwrap());
            prop_assert_eq!(reparsed.unwrap(), parsed);
        }
    }
}
