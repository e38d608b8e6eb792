//! The place after a row, as text for a URL: a JSON array in Base64, of the order and then the place.
//!
//! The place is the row's terms in that order, so it stays valid whatever happens to the row. In the order
//! of relevance, it is a number of rows instead, because every write changes all scores.

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use hearthdb_store::{Code, Error, Result};

use crate::condition::Order;
use crate::definition::Definition;

/// The whole order of a request.
#[derive(Debug, Clone)]
pub(crate) struct Sorting {
    /// Whether relevance precedes `orders`. It has the direction of the first.
    pub(crate) is_ranked: bool,
    /// The last is that of the names.
    pub(crate) orders: Vec<Order>,
}

/// The start of a page, before its offset.
#[derive(Debug, Default)]
pub(crate) struct Place {
    /// A term for each order.
    pub(crate) after: Option<Vec<Vec<u8>>>,
    pub(crate) rows: usize,
}

impl Sorting {
    /// Returns the cursor after the row with this `name` and JSON, which ends the first `rows`.
    pub(crate) fn cursor(
        &self,
        definition: &Definition,
        name: &str,
        row: &[u8],
        rows: usize,
    ) -> String {
        let mut parts = vec![self.describe(definition)];
        if self.is_ranked {
            parts.push(rows.to_string());
        } else {
            let columns = self.orders.iter().filter_map(|order| definition.column(order.position));
            parts.extend(columns.flat_map(|column| column.terms(row)));
            parts.push(name.to_owned());
        }
        BASE64_URL_SAFE_NO_PAD.encode(serde_json::Value::from(parts).to_string())
    }

    /// Reads a [cursor](Sorting::cursor). An empty one is the beginning.
    pub(crate) fn place(&self, definition: &Definition, cursor: &str) -> Result<Place> {
        if cursor.is_empty() {
            return Ok(Place::default());
        }
        self.decode(definition, cursor).ok_or_else(|| {
            let detail = "the cursor is not from a page with this order. Begin with the first page";
            Error::new(Code::InvalidParameter, detail)
        })
    }

    fn decode(&self, definition: &Definition, cursor: &str) -> Option<Place> {
        let json = BASE64_URL_SAFE_NO_PAD.decode(cursor).ok()?;
        let parts: Vec<String> = serde_json::from_slice(&json).ok()?;
        let (order, place) = parts.split_first()?;
        if *order != self.describe(definition) || place.len() != self.orders.len() {
            None
        } else if self.is_ranked {
            Some(Place { after: None, rows: place.first()?.parse().ok()? })
        } else {
            let terms = place.iter().map(|term| term.clone().into_bytes());
            Some(Place { after: Some(terms.collect()), rows: 0 })
        }
    }

    fn describe(&self, definition: &Definition) -> String {
        let mut text = String::from(if self.is_ranked { "rank" } else { "" });
        for order in &self.orders {
            text.push(if order.is_descending { '-' } else { '+' });
            text.extend(definition.column(order.position).map(|column| column.declared));
        }
        text
    }
}
