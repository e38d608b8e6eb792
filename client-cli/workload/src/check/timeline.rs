//! Renders operations as a human-readable timeline.

use std::fmt::{self, Display, Write};
use std::time::Duration;

use super::{Api, Key, ObservedValue, Operation, Request, Response};

/// Width of the time axis, in characters.
const WIDTH: u16 = 48;

/// Renders one line per operation: the client, a bar for its time span, the request and the
/// response.
pub fn render_text(operations: &[&Operation]) -> String {
    let mut text = String::new();
    for (operation, (from, to)) in scaled_spans(operations) {
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "fractions of the width"
        )]
        let (from, to) = ((from * f64::from(WIDTH)) as usize, (to * f64::from(WIDTH)) as usize);
        let bar = format!("{}{}", " ".repeat(from), "=".repeat((to - from).max(1)));
        let width = usize::from(WIDTH) + 1;
        // Writing to a `String` cannot fail.
        let _ = writeln!(text, "client {:<4} {bar:<width$} {operation}", operation.client);
    }
    text
}

/// Renders the timeline as an HTML fragment.
pub fn render_html(operations: &[&Operation]) -> String {
    let mut html = String::from("<table>");
    for (operation, (from, to)) in scaled_spans(operations) {
        let (from, width) = (from * 100.0, ((to - from) * 100.0).max(0.5));
        let bar = format!("<i style='margin-left:{from:.2}%;width:{width:.2}%'></i>");
        let _ =
            write!(html, "<tr><td>client {}<td class=time>{bar}<td>{operation}", operation.client);
    }
    html + "</table>"
}

/// Returns the operations in start order, with their start and end times scaled to the range 0 to
/// 1.
fn scaled_spans<'a>(operations: &[&'a Operation]) -> Vec<(&'a Operation, (f64, f64))> {
    let mut sorted = operations.to_vec();
    sorted.sort_unstable_by_key(|operation| operation.begin);
    let first = sorted.first().map_or_default(|operation| operation.begin);
    let last = sorted.iter().map(|operation| operation.end).max().unwrap_or_default();
    let total = (last - first).as_secs_f64().max(1e-9);
    let scale = |time: Duration| (time - first).as_secs_f64() / total;
    sorted
        .into_iter()
        .map(|operation| (operation, (scale(operation.begin), scale(operation.end))))
        .collect()
}

impl Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ms = |time: Duration| time.as_secs_f64() * 1e3;
        let (begin, end) = (ms(self.begin), ms(self.end));
        let api = match self.api {
            Api::Http => "",
            Api::Etcd => " (etcd API)",
        };
        write!(f, "{begin:.3} to {end:.3} ms: {}{api}: {}", self.request, self.response)
    }
}

impl Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Put { key, value, only_if, ttl } => {
                write!(f, "put {key} = {value}")?;
                if let Some(expected) = only_if {
                    write!(f, " if it is {}", DisplayValue(*expected))?;
                }
                ttl.map_or(Ok(()), |ttl| write!(f, " with TTL {ttl:?}"))
            }
            Self::Delete(key) => write!(f, "delete {key}"),
            Self::Get(key) => write!(f, "get {key}"),
            Self::Transfer { from, to, value, .. } => {
                write!(
                    f,
                    "transfer 1 from {} to {} (transaction {value})",
                    Key::Counter(*from),
                    Key::Counter(*to)
                )
            }
            Self::Append { list, age } => write!(f, "append {age} to list {list}"),
            Self::ListAges(list) => write!(f, "read list {list}"),
            Self::ComputeSum => f.write_str("sum"),
            Self::RunLocalProgram => f.write_str("run the local program"),
        }
    }
}

impl Display for Response {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Applied { revision: at } => write!(f, "applied at revision {at}"),
            Self::ConditionFailed { revision: at, current } => match current {
                Some(current) => {
                    write!(f, "not applied at revision {at}: the key has revision {current}")
                }
                None => write!(f, "not applied at revision {at}: the key does not exist"),
            },
            Self::Found { revision: at, value } => {
                write!(f, "{}, at revision {at}", DisplayValue(*value))
            }
            Self::Listed { revision: at, ages } => write!(f, "{ages:?}, at revision {at}"),
            Self::Computed(result) => write!(f, "{result}"),
            Self::Rejected => f.write_str("rejected"),
            Self::Unknown => f.write_str("no response"),
        }
    }
}

struct DisplayValue(ObservedValue);

impl Display for DisplayValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some((revision, value)) => write!(f, "{value} (revision {revision})"),
            None => f.write_str("absent"),
        }
    }
}
