//! An extractor for the query of an HTML form.

use axum::extract::FromRequestParts;
use axum::http::Uri;
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use hearthdb_store::Error;

/// Runs the extractor `E`, such as axum's `Query`, on the URL without its empty parameters.
///
/// An HTML form also sends the fields that a visitor has left empty. With `Query` alone, `?tag=` is `Some("")`,
/// and `?minutes=` is an invalid number. With `SkipEmpty(Query(page)): SkipEmpty<Query<Page>>`, both are `None`.
#[derive(Debug, Clone, Copy)]
pub struct SkipEmpty<E>(pub E);

impl<S: Sync, E: FromRequestParts<S>> FromRequestParts<S> for SkipEmpty<E> {
    type Rejection = Response;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Response> {
        let shorter = without_empty_parameters(&parts.uri).map_err(IntoResponse::into_response)?;
        let original = std::mem::replace(&mut parts.uri, shorter);
        let extracted = E::from_request_parts(parts, state).await;
        parts.uri = original;
        extracted.map(Self).map_err(IntoResponse::into_response)
    }
}

fn without_empty_parameters(uri: &Uri) -> Result<Uri, Error> {
    let Some(query) = uri.query() else { return Ok(uri.clone()) };
    let has_value = |pair: &&str| pair.split_once('=').is_some_and(|(_, value)| !value.is_empty());
    let query = Vec::from_iter(query.split('&').filter(has_value)).join("&");
    let mut parts = uri.clone().into_parts();
    parts.path_and_query =
        Some(format!("{}?{query}", uri.path()).parse().map_err(Error::internal)?);
    Uri::from_parts(parts).map_err(Error::internal)
}

#[cfg(test)]
mod tests {
    use axum::http::Request;

    use super::*;

    #[tokio::test]
    async fn only_its_extractor_misses_the_empty_parameters() {
        for (url, expected) in [
            ("/a", "/a"),
            ("/a?tag=&minutes=&read", "/a?"),
            (
                "http://b/a?tag=&text=+&&after=YQ==&read=false",
                "http://b/a?text=+&after=YQ==&read=false",
            ),
        ] {
            let (mut parts, ()) = Request::get(url).body(()).unwrap().into_parts();
            let SkipEmpty(seen) =
                SkipEmpty::<Uri>::from_request_parts(&mut parts, &()).await.unwrap();
            assert_eq!([seen.to_string(), parts.uri.to_string()], [expected, url]);
        }
    }
}
