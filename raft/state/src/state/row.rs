//! The value layout of the internal keys that hold sessions, lock entries and tokens.

use crate::state::record::Record;

/// The fields of an internal value: 8 bytes of `number`, 8 bytes of the length of `label` (both
/// little-endian), `label`, and `data`.
#[derive(Default)]
pub(super) struct Row<'a> {
    pub(super) number: u64,
    pub(super) label: &'a str,
    pub(super) data: &'a [u8],
}

impl<'a> Row<'a> {
    pub(super) fn encode(&self) -> Vec<u8> {
        let length = self.label.len() as u64;
        [&self.number.to_le_bytes(), &length.to_le_bytes(), self.label.as_bytes(), self.data]
            .concat()
    }

    /// Decodes the value of `record`. Returns an empty row if the layout is unrecognized, which
    /// occurs only in old backups, whose internal keys are dropped after loading.
    pub(super) fn decode(record: &'a Record) -> Self {
        let decode = || {
            let (number, rest) = record.inline_value()?.split_first_chunk()?;
            let (length, rest) = rest.split_first_chunk()?;
            let (label, data) =
                rest.split_at_checked(u64::from_le_bytes(*length).try_into().ok()?)?;
            Some(Self {
                number: u64::from_le_bytes(*number),
                label: str::from_utf8(label).ok()?,
                data,
            })
        };
        decode().unwrap_or_default()
    }
}
