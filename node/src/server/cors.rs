//! The origins that `http.cors_origins` allows.

use axum::http::header::ORIGIN;
use axum::http::{HeaderMap, HeaderValue};

/// Origins that may send cross-origin requests.
#[derive(Debug, Default)]
pub(crate) struct Cors {
    allows_any: bool,
    origins: Vec<HeaderValue>,
}

impl Cors {
    /// Parses `http.cors_origins`. Each entry is `*` or `scheme://host[:port]`, as browsers send
    /// it.
    pub(crate) fn new(origins: &[String]) -> anyhow::Result<Self> {
        let allows_any = origins.iter().any(|origin| origin == "*");
        let origins = origins
            .iter()
            .map(|origin| HeaderValue::from_str(origin))
            .collect::<Result<_, _>>()?;
        Ok(Self {
            allows_any,
            origins,
        })
    }

    /// Returns the origin to allow for a request with these headers: its own origin, or `*`.
    pub(crate) fn allowed_origin(&self, headers: &HeaderMap) -> Option<HeaderValue> {
        if self.origins.is_empty() {
            return None;
        }
        let origin = headers.get(ORIGIN)?;
        if self.allows_any {
            return Some(HeaderValue::from_static("*"));
        }
        self.origins.contains(origin).then(|| origin.clone())
    }

    /// Returns whether responses depend on the request's origin, in which case caches need `Vary`.
    pub(crate) fn varies_by_origin(&self) -> bool {
        !self.allows_any && !self.origins.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allows_only_listed_origins() {
        let from =
            |origin: &str| HeaderMap::from_iter([(ORIGIN, HeaderValue::from_str(origin).unwrap())]);
        let cors = |origins: &[&str]| {
            Cors::new(
                &origins
                    .iter()
                    .map(|origin| (*origin).to_owned())
                    .collect::<Vec<_>>(),
            )
            .unwrap()
        };
        let single = cors(&["https://a.example"]);
        assert_eq!(
            single.allowed_origin(&from("https://a.example")).unwrap(),
            "https://a.example"
        );
        for other in [
            "https://a.example:8443",
            "http://a.example",
            "https://a.example.evil",
            "null",
        ] {
            assert_eq!(single.allowed_origin(&from(other)), None, "{other}");
        }
        assert_eq!(single.allowed_origin(&HeaderMap::new()), None);
        assert!(single.varies_by_origin());
        let any = cors(&["*"]);
        assert_eq!(any.allowed_origin(&from("http://b.example")).unwrap(), "*");
        assert!(!any.varies_by_origin());
        assert_eq!(
            Cors::default().allowed_origin(&from("https://a.example")),
            None
        );
    }
}
