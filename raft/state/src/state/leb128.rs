//! Unsigned LEB128 (DWARF 5, section 7.6): seven bits for each byte, the lowest first.

pub(super) fn append(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number.to_le_bytes()[0] | 0x80);
        number >>= 7;
    }
    out.push(number.to_le_bytes()[0]);
}

/// Removes a number from the start of `bytes`.
#[inline]
pub(super) fn take(bytes: &mut &[u8]) -> Option<u64> {
    let (mut number, mut shift) = (0, 0);
    while let [byte, rest @ ..] = *bytes
        && shift < u64::BITS
    {
        (*bytes, number, shift) = (rest, number | ((*byte & 0x7f) as u64) << shift, shift + 7);
        if *byte < 0x80 {
            return Some(number);
        }
    }
    None
}
