//! Text for terminals and shells.

use std::path::Path;

/// Returns whether `c` controls a terminal instead of showing on it: C0, DEL, C1, and the
/// characters that override, embed or isolate the direction of text.
pub fn is_control(c: char) -> bool {
    c.is_control() || matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Returns whether `text` has a character for which [`is_control`] holds.
pub fn has_control(text: &str) -> bool {
    // Without an early exit, the compiler tests many bytes at once.
    let is_printable_ascii = |byte: u8| byte.wrapping_sub(b' ') <= b'~' - b' ';
    text.bytes().fold(false, |found, byte| found | !is_printable_ascii(byte))
        && text.contains(is_control)
}

/// Returns `text` as one harmless line. Control characters become JSON's escapes, such as `\n` and
/// `\u001b`, so compact JSON keeps its meaning.
pub fn escape_line(text: &str) -> String {
    if !has_control(text) {
        return text.to_owned();
    }
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '\n' | '\r' | '\t' => escaped.extend(c.escape_default()),
            c if is_control(c) => escaped.push_str(&format!("\\u{:04x}", u32::from(c))),
            c => escaped.push(c),
        }
    }
    escaped
}

/// Like [`escape_line`], but keeps tabs and line ends (LF and CRLF).
pub fn escape_lines(text: &str) -> String {
    if !has_control(text) {
        return text.to_owned();
    }
    let mut escaped = String::with_capacity(text.len());
    for piece in text.split_inclusive(['\n', '\t']) {
        let content = ["\r\n", "\n", "\t"].iter().find_map(|end| piece.strip_suffix(end));
        let content = content.unwrap_or(piece);
        escaped.push_str(&escape_line(content));
        escaped.push_str(&piece[content.len()..]);
    }
    escaped
}

/// Quotes `text`, if necessary, as one word of a POSIX shell. The result has no control character,
/// so it can be printed and copied. A NUL cannot be part of any argument.
pub fn shell_quote(text: &str) -> String {
    // shlex would also quote `a=1,b=2` and `Müller`.
    let is_plain = |c: char| c.is_alphanumeric() || "-_./:=,@%+".contains(c);
    if !text.is_empty() && !text.starts_with('=') && text.chars().all(is_plain) {
        return text.to_owned();
    }
    if !text.contains(is_control)
        && let Ok(word) = shlex::try_quote(text)
    {
        return word.into_owned();
    }
    // shlex leaves control characters as they are.
    let mut word = "$'".to_owned();
    for c in text.chars() {
        match c {
            '\n' | '\r' | '\t' | '\\' | '\'' => word.extend(c.escape_default()),
            c if is_control(c) => {
                word.extend(c.to_string().bytes().map(|byte| format!("\\{byte:03o}")));
            }
            c => word.push(c),
        }
    }
    word + "'"
}

/// Like [`shell_quote`], for a path. The result never looks like an option.
pub fn quote_path(path: &Path) -> String {
    let text = path.to_string_lossy();
    shell_quote(&if text.starts_with('-') { format!("./{text}") } else { text.into_owned() })
}

/// Returns `flag`, such as `--prefix`, with its quoted value.
pub fn shell_flag(flag: &str, value: &str) -> String {
    let separator = if value.starts_with('-') { '=' } else { ' ' };
    format!("{flag}{separator}{}", shell_quote(value))
}

/// Returns a command with its quoted `operands`, and with `flags`, which must be quoted already. If
/// an operand looks like an option, they all come last, after `--`.
pub fn shell_command(command: &str, operands: &[&str], flags: &str) -> String {
    let words = Vec::from_iter(operands.iter().map(|operand| shell_quote(operand))).join(" ");
    let parts = if operands.iter().any(|operand| operand.starts_with('-')) {
        vec![command, flags, "--", &words]
    } else {
        vec![command, &words, flags]
    };
    Vec::from_iter(parts.into_iter().filter(|part| !part.is_empty())).join(" ")
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    const HOSTILE: &str = "a\x1b[2J\u{9b}1\u{202e}\x7f\r日本\t\r\n";

    #[test]
    fn has_control_agrees_with_is_control() {
        for c in '\0'..='\u{ffff}' {
            assert_eq!(has_control(&format!("a{c}é")), is_control(c), "{c:?}");
        }
    }

    #[test]
    fn escapes_control_characters() {
        assert_eq!(escape_line(HOSTILE), r"a\u001b[2J\u009b1\u202e\u007f\r日本\t\r\n");
        assert_eq!(escape_lines(HOSTILE), "a\\u001b[2J\\u009b1\\u202e\\u007f\\r日本\t\r\n");
    }

    #[test]
    fn escaped_json_keeps_its_meaning() {
        let json = serde_json::to_string(HOSTILE).unwrap();
        assert_eq!(serde_json::from_str::<String>(&escape_line(&json)).unwrap(), HOSTILE);
    }

    #[test]
    fn no_argument_becomes_an_option() {
        assert_eq!(shell_command("get", &["a b"], "--all"), "get 'a b' --all");
        assert_eq!(shell_command("get", &["a", "-b"], "--all"), "get --all -- a -b");
        assert_eq!(shell_flag("--after", "-b"), "--after=-b");
        assert_eq!(quote_path(Path::new("-rf")), "./-rf");
    }

    #[test]
    fn a_shell_reads_a_quoted_word_as_it_was() {
        assert_eq!(shell_quote("/a/b-c.crt"), "/a/b-c.crt");
        assert_eq!(shell_quote("my certs/ca.crt"), "'my certs/ca.crt'");
        for text in ["", "it's", "$(echo x) `y` !z", "~/*", "a\\b", "\x011'\\n$x", HOSTILE] {
            let word = shell_quote(text);
            assert!(!word.contains(is_control), "{word:?}");
            let script = format!("printf '<%s>' {word}");
            let printed = Command::new("bash").args(["-c", &script]).output().unwrap().stdout;
            assert_eq!(String::from_utf8(printed).unwrap(), format!("<{text}>"));
        }
    }
}
