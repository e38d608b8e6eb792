//! Parses the keys that a list or a watch selects: a prefix, a single key or a range.

use axum::http::Uri;
use hearth_node::request::problem::Problem;
use hearth_node::server::parameters::{first_value, invalid_parameter};
use hearth_raft::KeyRange;

use crate::extract::path::{validate_bound, validate_key};

/// OpenAPI description of the parameters that [`Selection::from_query`] parses, except `key`.
#[cfg(test)]
#[derive(utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct RangeQuery {
    /// Selects the keys with this prefix, of up to 16,384 bytes. Cannot be combined with `start` or
    /// `end`. By default, all keys are selected.
    prefix: Option<String>,
    /// Selects the keys from this one on, in byte order. Each bound may be as long as a key, but
    /// the path and query must fit in 24 KiB.
    start: Option<String>,
    /// Selects the keys before this one. Must not sort before `start`.
    #[param(min_length = 1)]
    end: Option<String>,
}

/// The keys that a request selects.
#[derive(Debug)]
pub(crate) struct Selection {
    pub(crate) range: KeyRange,
    /// The parameters that selected the range, for error messages.
    pub(crate) field: &'static str,
}

impl Selection {
    /// Parses `prefix`, `key`, or `start` and `end`. The permission check and the handler both call
    /// this, so they cannot disagree. The handler must reject unknown and repeated parameters.
    pub(crate) fn from_query(uri: &Uri) -> Result<Self, Problem> {
        let bound = |name| first_value(uri, name)?.map(|it| validate_bound(name, it)).transpose();
        // An empty prefix restricts nothing.
        let prefix = bound("prefix")?.filter(|prefix| !prefix.is_empty());
        let key = first_value(uri, "key")?.map(|key| validate_key("key", key)).transpose()?;
        let (start, end) = (bound("start")?, bound("end")?);
        for (name, value) in [("key", &key), ("end", &end)] {
            if value.as_deref() == Some("") {
                return Err(invalid_parameter(format!("{name}: must not be empty")));
            }
        }
        let (field, range) = match (prefix, key, start, end) {
            (None, None, None, None) => ("prefix", KeyRange::all()),
            (Some(prefix), None, None, None) => ("prefix", KeyRange::prefix(prefix)),
            (None, Some(key), None, None) => ("key", KeyRange::single(key)),
            (None, None, Some(start), Some(end)) if start > end => {
                return Err(invalid_parameter(format!(
                    "start: {start:?} sorts after end ({end:?}). Swap them"
                )));
            }
            (None, None, start, end) => {
                let (start, end) = (start.unwrap_or_default().into(), end.map(Into::into));
                ("start and end", KeyRange { start, end })
            }
            (_, Some(_), ..) => {
                return Err(invalid_parameter("key: cannot be combined with prefix, start or end"));
            }
            (Some(_), None, ..) => {
                return Err(invalid_parameter("prefix: cannot be combined with start or end"));
            }
        };
        Ok(Self { range, field })
    }
}
