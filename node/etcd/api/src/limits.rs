//! Bounds the lists in a request before it is decoded.
//!
//! An empty operation takes two bytes on the wire and over a hundred in memory, so a limit on the
//! encoded size alone would let 2 MB become 200 MB. These checks count list items and their
//! nesting without allocating. Every other field decodes to no more than its encoded size.

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

/// Maximum nesting depth of the operations and conditions of a transaction. Those of the outermost
/// transaction are at depth 1.
pub const TXN_DEPTH_MAX: usize = 16;

/// Maximum number of operations and conditions in a transaction, including nested ones.
pub const TXN_TOTAL_OPS_MAX: usize = 4096;

/// Maximum number of filters in a watch request. There are only two distinct ones.
const WATCH_FILTERS_MAX: usize = 64;

/// The repeated fields of a request, and the maximum total number of their items.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    shape: Shape,
    pub(crate) items_max: usize,
    /// Name of the items in an error message. Transactions use etcd's message instead.
    pub(crate) items_name: Option<&'static str>,
}

pub(crate) const TXN: Limits =
    Limits { shape: Shape::Txn, items_max: TXN_TOTAL_OPS_MAX, items_name: None };
pub(crate) const WATCH: Limits = Limits { shape: Shape::Watch, ..WATCH_CREATE };
pub(crate) const WATCH_CREATE: Limits =
    Limits { shape: Shape::WatchCreate, items_max: WATCH_FILTERS_MAX, items_name: Some("filters") };
pub(crate) const MEMBER_ADD: Limits =
    Limits { shape: Shape::List(1), items_max: 16, items_name: Some("peer URLs") };
pub(crate) const MEMBER_UPDATE: Limits = Limits { shape: Shape::List(2), ..MEMBER_ADD };

/// The protobuf messages that contain lists, directly or not.
#[derive(Debug, Clone, Copy)]
enum Shape {
    Txn,
    Operation,
    Watch,
    WatchCreate,
    /// A message whose only list has this tag.
    List(u32),
}

/// The reason why input failed a check.
pub(crate) enum Refusal {
    Exceeded,
    Malformed(prost::DecodeError),
}

impl From<prost::DecodeError> for Refusal {
    fn from(error: prost::DecodeError) -> Self {
        Self::Malformed(error)
    }
}

impl Limits {
    pub(crate) fn check_protobuf(self, bytes: &[u8]) -> Result<(), Refusal> {
        let mut items_left = self.items_max;
        count_items(self.shape, bytes, 1, &mut items_left)
    }

    /// Counts the items of all arrays, even in unknown members. Syntax is left to the parser.
    pub(crate) fn check_json(self, json: &[u8]) -> Result<(), Refusal> {
        let mut scanner = JsonScanner::default();
        // One bit per open bracket, innermost lowest, set for an array.
        let mut arrays = 0_u128;
        let (mut items, mut expects_item) = (0, false);
        for byte in json.iter().copied().filter(|byte| scanner.is_token(*byte)) {
            if expects_item && byte != b']' {
                items += 1;
                if items > self.items_max || arrays.count_ones() as usize > TXN_DEPTH_MAX {
                    return Err(Refusal::Exceeded);
                }
            }
            match byte {
                // A lost bit would hide the remaining items of that array.
                b'[' | b'{' if arrays.leading_zeros() == 0 => return Err(Refusal::Exceeded),
                b'[' | b'{' => arrays = arrays << 1 | u128::from(byte == b'['),
                b']' | b'}' => arrays >>= 1,
                _ => {}
            }
            expects_item = matches!(byte, b'[' | b',') && arrays & 1 == 1;
        }
        Ok(())
    }
}

/// Subtracts the list items of a message from `items_left`. The message's own lists are at `depth`.
fn count_items(
    shape: Shape,
    mut bytes: &[u8],
    depth: usize,
    items_left: &mut usize,
) -> Result<(), Refusal> {
    while !bytes.is_empty() {
        let (tag, wire_type) = decode_key(&mut bytes)?;
        let field = bytes;
        skip_field(wire_type, tag, &mut bytes, DecodeContext::default())?;
        let mut content = &field[..field.len() - bytes.len()];
        let is_delimited = wire_type == WireType::LengthDelimited;
        if is_delimited {
            decode_varint(&mut content)?;
        }
        let (items, nested) = match (shape, tag) {
            (Shape::Txn, 1) => (1, None),
            (Shape::List(list), _) if tag == list => (1, None),
            (Shape::Txn, 2 | 3) => (1, Some((Shape::Operation, depth))),
            (Shape::Operation, 4) => (0, Some((Shape::Txn, depth + 1))),
            (Shape::Watch, 1) => (0, Some((Shape::WatchCreate, depth))),
            // Packed or not, each varint ends with the only one of its bytes below 0x80.
            (Shape::WatchCreate, 5) => (content.iter().filter(|byte| **byte < 0x80).count(), None),
            _ => continue,
        };
        if items > *items_left || depth > TXN_DEPTH_MAX {
            return Err(Refusal::Exceeded);
        }
        *items_left -= items;
        if let Some((shape, depth)) = nested.filter(|_| is_delimited) {
            count_items(shape, content, depth, items_left)?;
        }
    }
    Ok(())
}

/// Separates the structure of JSON text from its strings and whitespace, one byte at a time.
#[derive(Debug, Clone, Copy, Default)]
pub enum JsonScanner {
    /// Outside any string.
    #[default]
    Structure,
    /// Inside a string.
    String,
    /// After a backslash inside a string.
    Escape,
}

impl JsonScanner {
    /// Consumes the next byte, and returns whether it is neither whitespace nor part of a string.
    /// The opening quote of a string counts as a token.
    #[inline]
    pub fn is_token(&mut self, byte: u8) -> bool {
        let is_token = matches!(self, Self::Structure) && !byte.is_ascii_whitespace();
        *self = match (*self, byte) {
            (Self::Structure, b'"') | (Self::Escape, _) => Self::String,
            (Self::String, b'"') => Self::Structure,
            (Self::String, b'\\') => Self::Escape,
            (state, _) => state,
        };
        is_token
    }
}
