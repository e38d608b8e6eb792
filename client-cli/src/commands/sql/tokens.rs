//! Searches the text of a statement. This is no parser: it knows only words, literals and parentheses.
//!
//! In `sum(price * 2) - fee`, the arguments of `sum` are `price * 2`, and the operands of `-` are
//! `sum(price * 2)` and `fee`. In doubt, a search finds too much, so that no warning is missed.

use std::ops::Range;

/// The words that are not names. An operator that follows one is a sign or a wildcard.
const KEYWORDS: [&str; 35] = [
    "all",
    "and",
    "as",
    "asc",
    "between",
    "by",
    "case",
    "collate",
    "desc",
    "distinct",
    "else",
    "from",
    "group",
    "having",
    "in",
    "int",
    "integer",
    "is",
    "join",
    "like",
    "limit",
    "not",
    "numeric",
    "offset",
    "on",
    "or",
    "order",
    "partition",
    "real",
    "select",
    "text",
    "then",
    "union",
    "when",
    "where",
];
/// Likewise, but these end an operand.
const VALUE_KEYWORDS: [&str; 4] = ["null", "true", "false", "end"];
const LONG_SYMBOLS: [&str; 9] = ["->>", "->", "::", "||", "<=", ">=", "<>", "!=", "=="];
const COMPARISONS: [&str; 8] = ["<", "<=", ">", ">=", "=", "==", "<>", "!="];
/// The operators that bind more tightly than a comparison.
const OPERATORS: [&str; 8] = ["+", "-", "*", "/", "%", "||", "->", "->>"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Word,
    QuotedName,
    String,
    Number,
    Symbol,
}

#[derive(Debug)]
pub(super) struct Token {
    pub(super) kind: Kind,
    /// Without its quotes. Except for a string, it is in lowercase.
    pub(super) text: String,
}

impl Token {
    /// Returns whether this is one of these words or symbols.
    pub(super) fn is_any(&self, texts: &[&str]) -> bool {
        matches!(self.kind, Kind::Word | Kind::Symbol) && texts.contains(&self.text.as_str())
    }

    fn is_identifier(&self) -> bool {
        matches!(self.kind, Kind::Word | Kind::QuotedName)
    }

    pub(super) fn is_keyword(&self) -> bool {
        self.is_any(&KEYWORDS) || self.is_any(&VALUE_KEYWORDS)
    }
}

/// Positions of tokens.
pub(super) type Span = Range<usize>;

/// The tokens of one statement.
pub(super) struct Tokens {
    pub(super) list: Vec<Token>,
    /// For a parenthesis, the position of its partner. For any other token, its own.
    partners: Vec<usize>,
}

impl Tokens {
    /// Reads `sql` up to the end of its first statement.
    pub(super) fn new(mut sql: &str) -> Self {
        let mut tokens = Self { list: Vec::new(), partners: Vec::new() };
        let mut open = Vec::new();
        while let Some(token) = next_token(&mut sql) {
            let position = tokens.list.len();
            match token.is_any(&[";"]) {
                true if position == 0 => continue,
                true => break,
                false => tokens.partners.push(position),
            }
            if token.is_any(&["("]) {
                open.push(position);
            } else if token.is_any(&[")"])
                && let Some(partner) = open.pop()
            {
                tokens.partners.swap(position, partner);
            }
            tokens.list.push(token);
        }
        tokens
    }

    pub(super) fn all(&self) -> Span {
        0..self.list.len()
    }

    /// Returns whether the token at `position` is one of these words or symbols.
    pub(super) fn is_at(&self, position: usize, texts: &[&str]) -> bool {
        self.list.get(position).is_some_and(|token| token.is_any(texts))
    }

    pub(super) fn positions_of(&self, texts: &[&str]) -> impl Iterator<Item = usize> {
        self.all().filter(move |position| self.is_at(*position, texts))
    }

    pub(super) fn contains(&self, span: Span, texts: &[&str]) -> bool {
        self.list[span].iter().any(|token| token.is_any(texts))
    }

    /// Returns the arguments of each call of these functions.
    pub(super) fn arguments_of(&self, functions: &[&str]) -> impl Iterator<Item = Span> {
        let calls = self.positions_of(functions).filter(|name| self.is_at(name + 1, &["("]));
        calls.map(|name| name + 2..self.partners[name + 1].max(name + 2))
    }

    /// Returns the left and the right operand of each of these binary operators.
    pub(super) fn operands_of(&self, operators: &[&str]) -> impl Iterator<Item = [Span; 2]> {
        let binary =
            self.positions_of(operators).filter(|position| self.follows_operand(*position));
        binary.map(|position| [self.operand_before(position), self.operand_after(position)])
    }

    /// Returns whether the statement has a `*` that selects all columns.
    pub(super) fn has_wildcard(&self) -> bool {
        self.positions_of(&["*"]).any(|it| !self.follows_operand(it) && !self.is_at(it + 1, &[")"]))
    }

    /// Returns each item of the lists that follow `keyword`, and end at one of `endings`.
    pub(super) fn items_after(&self, keyword: &[&str], endings: &[&str]) -> Vec<Span> {
        let mut items = Vec::new();
        for position in self.all() {
            if !keyword.iter().enumerate().all(|(offset, it)| self.is_at(position + offset, &[it]))
            {
                continue;
            }
            let mut start = position + keyword.len();
            let mut end = start;
            while end < self.list.len() && !self.is_at(end, endings) && !self.is_at(end, &[")"]) {
                if self.is_at(end, &[","]) {
                    items.push(start..end);
                    start = end + 1;
                }
                end = self.partners[end] + 1;
            }
            items.push(start..end);
        }
        items
    }

    /// Returns the positions of the identifiers in `span` that may name a value, except for those in the
    /// arguments of `skipped` functions.
    pub(super) fn names_in(&self, span: Span, skipped: &[&str]) -> Vec<usize> {
        let mut names = Vec::new();
        let mut position = span.start;
        while position < span.end {
            let is_call = self.is_at(position + 1, &["("]);
            if is_call && self.is_at(position, skipped) {
                position = self.partners[position + 1];
            } else if self.list[position].is_identifier()
                && !is_call
                && !self.is_at(position + 1, &["."])
            {
                names.push(position);
            }
            position += 1;
        }
        names
    }

    /// Returns both sides of each comparison, in both orders. A bound of `BETWEEN` and an item of `IN` are
    /// each one side.
    pub(super) fn comparisons(&self) -> Vec<[Span; 2]> {
        let mut pairs = Vec::new();
        for operator in self.positions_of(&[&COMPARISONS[..], &["between", "in"]].concat()) {
            let is_negated = self.is_at(operator.wrapping_sub(1), &["not"]);
            let first = operator - usize::from(is_negated);
            if !self.follows_operand(first) {
                continue;
            }
            let is_list = self.is_at(operator, &["in"]) && !self.is_at(operator + 2, &["select"]);
            let mut before = operator + usize::from(is_list);
            let separators: &[&str] = match is_list {
                true => &[","],
                false if self.is_at(operator, &["between"]) => &["and"],
                false => &[],
            };
            let left = self.expression_before(first);
            for _ in 0..if is_list { self.list.len() } else { 2 } {
                let right = self.expression_after(before);
                before = right.end;
                pairs.extend([[left.clone(), right.clone()], [right, left.clone()]]);
                if !self.is_at(before, separators) {
                    break;
                }
            }
        }
        pairs
    }

    /// Returns the text of the string that is all of `span`.
    pub(super) fn as_string(&self, span: &Span) -> Option<&str> {
        let [token] = &self.list[span.clone()] else { return None };
        (token.kind == Kind::String).then_some(&token.text)
    }

    /// Returns the name that is all of `span`, without its table.
    pub(super) fn as_name(&self, span: &Span) -> Option<&str> {
        let tokens = &self.list[span.clone()];
        let is_name = tokens.iter().all(|token| token.is_identifier() || token.is_any(&["."]));
        tokens.last().filter(|_| is_name).map(|token| token.text.as_str())
    }

    pub(super) fn has_string(&self, span: Span, text: &str) -> bool {
        self.list[span].iter().any(|token| token.kind == Kind::String && token.text == text)
    }

    /// Returns the position after the call of the function at `name`.
    pub(super) fn end_of_call(&self, name: usize) -> usize {
        self.partners.get(name + 1).map_or(name, |last| last + 1)
    }

    /// Returns the names that follow `AS`.
    pub(super) fn aliases(&self) -> impl Iterator<Item = &String> {
        // `t.price AS price` renames nothing.
        let renames = |position: &usize| {
            let [before, after] = [position.wrapping_sub(1), position + 1]
                .map(|neighbour| self.list.get(neighbour).map(|token| &token.text));
            before != after
        };
        self.positions_of(&["as"])
            .filter(renames)
            .filter_map(|position| Some(&self.list.get(position + 1)?.text))
    }

    /// Returns the operands and operators before a comparison.
    fn expression_before(&self, comparison: usize) -> Span {
        let mut start = self.operand_before(comparison).start;
        while start > 0 && self.is_at(start - 1, &OPERATORS) && self.follows_operand(start - 1) {
            start = self.operand_before(start - 1).start;
        }
        start..comparison
    }

    fn expression_after(&self, comparison: usize) -> Span {
        let Span { start, mut end } = self.operand_after(comparison);
        while self.is_at(end, &OPERATORS) {
            end = self.operand_after(end).end;
        }
        start..end
    }

    fn follows_operand(&self, position: usize) -> bool {
        let previous = position.checked_sub(1).map(|previous| &self.list[previous]);
        previous.is_some_and(|token| match token.kind {
            Kind::Symbol => token.is_any(&[")"]),
            _ => !token.is_any(&KEYWORDS),
        })
    }

    fn operand_before(&self, operator: usize) -> Span {
        let last = operator - 1;
        let mut start = self.partners[last].min(last);
        if start < last
            && start > 0
            && self.list[start - 1].kind == Kind::Word
            && !self.list[start - 1].is_keyword()
        {
            start -= 1;
        }
        while start >= 2 && self.is_at(start - 1, &["."]) {
            start -= 2;
        }
        // The beginning of such an expression is further away.
        if self.is_at(start, &["end", "over", "filter"]) { 0..operator } else { start..operator }
    }

    fn operand_after(&self, operator: usize) -> Span {
        let start = self.list.len().min(operator + 1);
        let mut last = start;
        while self.is_at(last, &["-", "+", "."]) || self.is_at(last + 1, &["."]) {
            last += 1;
        }
        if !self.is_at(last, &["("]) && self.is_at(last + 1, &["("]) {
            last += 1;
        }
        match self.partners.get(last) {
            Some(partner) if !self.is_at(last, &["case"]) => start..last.max(*partner) + 1,
            _ => start..self.list.len(),
        }
    }
}

/// Consumes the next token of `rest`, and any comments before it.
fn next_token(rest: &mut &str) -> Option<Token> {
    loop {
        *rest = rest.trim_start();
        let comments = [("--", "\n"), ("/*", "*/")];
        let Some((_, end)) = comments.iter().find(|(start, _)| rest.starts_with(start)) else {
            break;
        };
        *rest = rest[2..].split_once(end)?.1;
    }
    let first = rest.chars().next()?;
    let length_while =
        |is_part: fn(char) -> bool| rest.find(|it| !is_part(it)).unwrap_or(rest.len());
    let is_fraction = first == '.' && rest[1..].starts_with(|it: char| it.is_ascii_digit());
    let (kind, length) = match first {
        '\'' | '"' | '`' | '[' => return Some(take_quoted(rest, first)),
        _ if first.is_ascii_digit() || is_fraction => {
            (Kind::Number, length_while(|it| it.is_ascii_alphanumeric() || it == '.' || it == '_'))
        }
        _ if is_word_part(first) => (Kind::Word, length_while(is_word_part)),
        _ => {
            let long_symbol = LONG_SYMBOLS.into_iter().find(|symbol| rest.starts_with(symbol));
            (Kind::Symbol, long_symbol.map_or(first.len_utf8(), str::len))
        }
    };
    let text = rest[..length].to_ascii_lowercase();
    *rest = &rest[length..];
    Some(Token { kind, text })
}

fn is_word_part(character: char) -> bool {
    character.is_ascii_alphanumeric() || !character.is_ascii() || "_$".contains(character)
}

/// Within quotes, a doubled quote stands for one.
fn take_quoted(rest: &mut &str, quote: char) -> Token {
    let closing = if quote == '[' { ']' } else { quote };
    let mut text = String::new();
    loop {
        let (part, after) = rest[1..].split_once(closing).unwrap_or((&rest[1..], ""));
        text += part;
        *rest = after;
        if !rest.starts_with(closing) {
            break;
        }
        text.push(closing);
    }
    match quote {
        '\'' => Token { kind: Kind::String, text },
        _ => Token { kind: Kind::QuotedName, text: text.to_ascii_lowercase() },
    }
}
