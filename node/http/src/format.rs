//! Parsing of JSON bodies.

use serde::de::DeserializeOwned;

/// Parses a complete JSON body. An error starts with the path of the offending field, as in
/// `operations[3].by: …`.
pub(crate) fn read_json<T: DeserializeOwned>(body: &[u8]) -> Result<T, String> {
    serde_json::from_slice(body).map_err(|error| {
        // Tracking paths is slow, so only a second pass does it.
        let mut deserializer = serde_json::Deserializer::from_slice(body);
        match serde_path_to_error::deserialize::<_, T>(&mut deserializer) {
            Err(tracked) if tracked.path().to_string() != "." => {
                format!("{}: {}", tracked.path(), tracked.inner())
            }
            _ => error.to_string(),
        }
    })
}
