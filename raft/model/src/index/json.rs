//! Finds members of JSON objects (RFC 8259), in linear time and without recursion.
//!
//! The grammar of serde_json depends on its version and on the features that an application enables,
//! so replicas could disagree. This scanner does not validate the values that it skips.

use std::borrow::Cow;

/// Returns the text of the member `name`, if `json` is an object. As in most parsers, the last of
/// several counts.
pub(crate) fn member<'a>(json: &'a [u8], name: &str) -> Option<&'a [u8]> {
    let (mut rest, mut found) = (json.trim_ascii().strip_prefix(b"{")?, None);
    loop {
        let key = take_value(&mut rest)?;
        rest = rest.strip_prefix(b":")?;
        let value = take_value(&mut rest)?;
        let is_match = match key {
            // An escape is longer than its character.
            [b'"', text @ .., b'"'] if text.len() <= name.len() => {
                text == name.as_bytes() && !text.contains(&b'\\')
            }
            _ => key.contains(&b'\\') && string(key).is_some_and(|key| key == name),
        };
        if is_match {
            found = Some(value);
        }
        if rest == b"}" {
            return found;
        }
        rest = rest.strip_prefix(b",")?;
    }
}

/// Advances to the delimiter that follows a value, and returns the value.
fn take_value<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (mut depth, mut end) = (0_usize, 0);
    loop {
        match rest.get(end)? {
            b':' | b',' | b'}' | b']' if depth == 0 => {
                return rest.split_off(..end).map(<[u8]>::trim_ascii);
            }
            b'{' | b'[' => depth += 1,
            b'}' | b']' => depth -= 1,
            b'"' => loop {
                end += 1 + find_quote_or_escape(rest.get(end + 1..)?)?;
                if rest[end] == b'"' {
                    break;
                }
                end += 1;
            },
            _ => {}
        }
        end += 1;
    }
}

fn find_quote_or_escape(text: &[u8]) -> Option<usize> {
    /// Names and most values end before a vectorised search has paid off.
    const SHORT_BYTES: usize = 16;
    let (short, rest) = text.split_at(text.len().min(SHORT_BYTES));
    let found = short.iter().position(|byte| matches!(byte, b'"' | b'\\'));
    found.or_else(|| Some(short.len() + memchr::memchr2(b'"', b'\\', rest)?))
}

/// Decodes a string. Returns `None` for any other value, and for invalid Unicode.
pub(crate) fn string(json: &[u8]) -> Option<Cow<'_, str>> {
    let text = str::from_utf8(json).ok()?.strip_circumfix('"', '"')?;
    if !text.contains('\\') {
        return Some(text.into());
    }
    // Escapes are UTF-16 code units, which may form surrogate pairs.
    let (mut units, mut characters) = (Vec::new(), text.chars());
    while let Some(mut character) = characters.next() {
        if character == '\\' {
            character = match characters.next()? {
                'u' => {
                    let digit = |unit: u32, _| Some(16 * unit + characters.next()?.to_digit(16)?);
                    units.push((0..4).try_fold(0, digit)?.try_into().ok()?);
                    continue;
                }
                'b' => '\u{8}',
                'f' => '\u{c}',
                'n' => '\n',
                'r' => '\r',
                't' => '\t',
                literal @ ('"' | '\\' | '/') => literal,
                _ => return None,
            };
        }
        units.extend_from_slice(character.encode_utf16(&mut [0; 2]));
    }
    String::from_utf16(&units).ok().map(Cow::Owned)
}
