//! Reads the output of `hearth kv export`, or key lines without its first and last line.

use std::io::Read;

use serde::de::{DeserializeSeed, Error};
use serde_json::Deserializer;
use serde_json::de::IoRead;

use super::json::{Callback, Object};
use crate::commands::kv::export_format::{Entry, Line};
use crate::commands::kv::format::format_key_count;

/// Passes each key to `on_entry`. Fails if the input is an incomplete export.
pub(super) fn read(
    parser: &mut Deserializer<IoRead<impl Read>>,
    on_entry: Callback<'_, Entry>,
) -> serde_json::Result<()> {
    let (mut has_begun, mut has_ended, mut keys) = (false, false, 0);
    let mut on_line = |mut line: Line| {
        if has_ended {
            return Err("data follows `end_export`. Import each export separately".to_owned());
        }
        let markers = (line.begin_export.take(), line.end_export.take());
        match (markers, line == Line::default()) {
            ((None, None), _) => {
                keys += 1;
                return on_entry(line.into_entry()?);
            }
            ((Some(_), None), true) if !has_begun && keys == 0 => has_begun = true,
            ((None, Some(end)), true) if has_begun && end.keys == keys => has_ended = true,
            ((None, Some(end)), true) if has_begun => {
                return Err(format!(
                    "the export had {}, but the input has {keys}. If you edited it, remove \
                     its first and last line",
                    format_key_count(end.keys)
                ));
            }
            _ => {
                return Err("`begin_export` must be alone on the first line, and `end_export` \
                    on the last. Import each export whole and separately"
                    .to_owned());
            }
        }
        Ok(())
    };
    while parser.end().is_err() {
        Object(&mut on_line).deserialize(&mut *parser)?;
    }
    if has_begun && !has_ended {
        return Err(Error::custom(format!(
            "the export is incomplete: it ends after {}, without `end_export`. Export it again",
            format_key_count(keys)
        )));
    }
    Ok(())
}
