//! What a read promises, and the view that keeps it.

use std::time::Duration;

use axum::http::{HeaderMap, HeaderValue, Uri};
use hearth_raft::View;
use utoipa::IntoParams;

use crate::http::answer::{HEARTH_STALENESS_MS, data_headers};
use crate::http::problem::Problem;
use crate::http::request::caller::Caller;
use crate::http::request::parameters::{Parameters, invalid};

/// The query of a read, as [`Consistency::from_query`] reads it: only one of both.
#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
#[allow(dead_code, reason = "says what is accepted; the parser refuses unknown and doubled parameters")]
pub(crate) struct ReadQuery {
    /// `linearizable` (the default) includes every write acknowledged before the read began; `local` is what
    /// this node has applied.
    #[param(pattern = "^(linearizable|local)$")]
    consistency: Option<String>,
    /// Like `500ms`: answered from this node when its state is proven to be at most that old, else
    /// linearizable. Not together with `consistency`.
    #[param(pattern = "^((0*[1-9][0-9]{0,11}|0+)(ms|s|m|h|d|w|y))+$")]
    max_staleness: Option<String>,
}

/// What a read promises.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Consistency {
    /// Includes every write acknowledged before the read began.
    Linearizable,
    /// Includes every write acknowledged this long before the read began.
    Within(Duration),
    /// What this node has applied.
    Local,
}

impl Consistency {
    /// What chooses it.
    pub(crate) const PARAMETERS: [&str; 2] = ["consistency", "max_staleness"];

    /// From `?consistency=` or `?max_staleness=`; linearizable when both are absent. No other parameter
    /// is known.
    pub(crate) fn from_query(uri: &Uri) -> Result<Self, Problem> {
        Self::of(&Parameters::of(uri, &Self::PARAMETERS)?)
    }

    /// What a read promises; linearizable when nothing is said.
    pub(crate) fn of(given: &Parameters) -> Result<Self, Problem> {
        match (given.get("consistency"), given.time("max_staleness")?) {
            (None, None) | (Some("linearizable"), None) => Ok(Self::Linearizable),
            (None, Some(time)) => Ok(Self::Within(time)),
            (Some("local"), None) => Ok(Self::Local),
            (Some(_), Some(_)) => Err(invalid("consistency, max_staleness: only one of them".to_owned())),
            (Some(other), None) => {
                Err(invalid(format!("consistency: {other:?} is neither linearizable nor local")))
            }
        }
    }
}

/// The view that a read asked for, and the headers that say what it is.
pub(crate) async fn view(caller: &Caller, consistency: Consistency) -> Result<(View, HeaderMap), Problem> {
    let store = caller.store().await?;
    let local = match consistency {
        Consistency::Local => Some(store.local_view()?),
        Consistency::Within(age_max) => {
            let (view, age) = store.local_view()?;
            age.is_some_and(|age| age <= age_max).then_some((view, None))
        }
        Consistency::Linearizable => None,
    };
    let (view, age_max) = match local {
        Some(local) => caller.revalidate().map(|()| local)?,
        None => (caller.linearizable_view().await?, None),
    };
    let mut headers = data_headers(store, view.revision());
    if let Some(age_max) = age_max {
        let ms = u64::try_from(age_max.as_millis()).unwrap_or(u64::MAX);
        // Rounded up: it is a bound.
        headers.insert(HEARTH_STALENESS_MS, HeaderValue::from(ms.saturating_add(1)));
    }
    Ok((view, headers))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn parameters() {
        let cases = [
            ("/k", Ok(Consistency::Linearizable)),
            ("/k?", Ok(Consistency::Linearizable)),
            ("/k?consistency=local", Ok(Consistency::Local)),
            ("/k?consistency=Local", Err("consistency: \\\"Local\\\" is neither")),
            ("/k?consistancy=local", Err("consistancy: not known here")),
            ("/k?max_staleness=500ms", Ok(Consistency::Within(Duration::from_millis(500)))),
            ("/k?max_staleness=5", Err("max_staleness: time unit needed")),
            ("/k?max_staleness=1s&consistency=local", Err("only one of them")),
        ];
        for (uri, expected) in cases {
            let got = Consistency::from_query(&uri.parse().unwrap());
            match (got, expected) {
                (Ok(got), Ok(expected)) => assert_eq!(got, expected),
                (Err(problem), Err(expected)) => {
                    assert!(format!("{problem:?}").contains(expected), "{problem:?}")
                }
                (got, _) => panic!("{uri}: {got:?}"),
            }
        }
    }

    proptest! {
        /// No query makes the parser panic; what it takes says the same written plainly.
        #[test]
        fn any_query(query in "((consistency|max_staleness|c|)(=|)(linearizable|local|[0-9]{0,25}(ms|s|h|y|)|\\PC{0,5})(&|)){0,3}") {
            let Ok(uri) = Uri::try_from(format!("/k?{query}")) else { return Ok(()) };
            let Ok(taken) = Consistency::from_query(&uri) else { return Ok(()) };
            let plain = match taken {
                Consistency::Linearizable => "consistency=linearizable".to_owned(),
                Consistency::Local => "consistency=local".to_owned(),
                Consistency::Within(time) => {
                    // No number may have more than 12 digits.
                    const YEAR_SECONDS: u64 = 31_557_600;
                    let (seconds, ms) = (time.as_secs(), time.subsec_millis());
                    format!("max_staleness={}y{}s{ms}ms", seconds / YEAR_SECONDS, seconds % YEAR_SECONDS)
                }
            };
            let again = Consistency::from_query(&format!("/k?{plain}").parse().unwrap());
            prop_assert_eq!(again.unwrap(), taken);
        }
    }
}
