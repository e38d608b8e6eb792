//! The text that a browser shows for some HTML.

use html5gum::emitters::callback::{CallbackEmitter, CallbackEvent};
use html5gum::{Span, Tokenizer};

/// The elements that can be a part of a word. Any other tag separates words.
const INLINE: [&str; 28] = [
    "a", "abbr", "b", "bdi", "bdo", "big", "cite", "code", "data", "del", "dfn", "em", "font", "i",
    "ins", "kbd", "mark", "s", "samp", "small", "span", "strike", "strong", "sub", "tt", "u",
    "var", "wbr",
];
/// The elements whose content is not shown. The tokenizer finds no tags within them.
const HIDDEN: [&str; 5] = ["iframe", "noembed", "noscript", "script", "style"];

/// Removes tags, comments and scripts, decodes character references, and collapses white space.
pub(crate) fn visible_text(html: &str) -> String {
    let is_among = |names: &[&str], name: &[u8]| names.iter().any(|it| it.as_bytes() == name);
    let mut bytes = Vec::with_capacity(html.len());
    let mut is_hidden = false;
    let visit = |event: CallbackEvent<'_>, _: Span<()>| -> Option<()> {
        let (name, is_start) = match event {
            CallbackEvent::OpenStartTag { name } => (name, true),
            CallbackEvent::EndTag { name } => (name, false),
            CallbackEvent::String { value } if !is_hidden => {
                bytes.extend_from_slice(value);
                return None;
            }
            _ => return None,
        };
        is_hidden = is_start && is_among(&HIDDEN, name);
        if !is_among(&INLINE, name) {
            bytes.push(b' ');
        }
        None
    };
    let mut emitter = CallbackEmitter::new(visit);
    emitter.naively_switch_states(true);
    Tokenizer::new_with_emitter(html, emitter).for_each(drop);
    Vec::from_iter(String::from_utf8_lossy(&bytes).split_ascii_whitespace()).join(" ")
}

#[test]
fn keeps_only_what_is_shown() {
    for (html, expected) in [
        ("<blockquote>log <B>en</B>try</blockquote>", "log entry"),
        ("<p>one</p><p>two<br>three<img alt='x>y'>four", "one two three four"),
        ("caf&eacute; &#x41;&amp;B &lt;p&gt; 1 < 2", "café A&B <p> 1 < 2"),
        ("a<!-- b --><script>if (c<d) '<p>e'</script><style>f {}</style>g", "a g"),
        ("<a href=\"https://example.com/x\">link</a><script>never closed", "link"),
        ("text <a href='never closed", "text"),
    ] {
        assert_eq!(visible_text(html), expected);
    }
}
