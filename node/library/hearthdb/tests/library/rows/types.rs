//! Ordinary serde types, one for each attribute. They can be nested in any order.

use serde::{Deserialize, Serialize};

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Plan {
    Free,
    Paid,
    #[default]
    #[serde(other)]
    Other,
}

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Pair<A, B> {
    pub a: A,
    pub b: B,
}

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Computed<T: Default> {
    pub n: u8,
    #[serde(skip_deserializing)]
    pub sum: T,
}

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Sparse<T: Default + PartialEq> {
    pub n: u8,
    #[serde(default, alias = "was", skip_serializing_if = "is_default")]
    pub v: T,
}

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct SparseComputed<T: Default + PartialEq> {
    pub n: u8,
    #[serde(skip_deserializing, skip_serializing_if = "is_default")]
    pub sum: T,
}

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Flat<T> {
    pub id: u8,
    #[serde(flatten)]
    pub rest: T,
}

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub enum External<T> {
    #[default]
    Unit,
    Newtype(T),
    Struct {
        inner: T,
    },
}

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(tag = "t")]
pub enum Internal<T> {
    A {
        inner: T,
    },
    B {
        c: u8,
    },
    #[default]
    #[serde(other)]
    Other,
}

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(tag = "t", content = "c")]
pub enum Adjacent<T> {
    #[default]
    Unit,
    Newtype(T),
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Untagged<T> {
    Both { left: T, right: u8 },
    Left { left: T },
    Number(u8),
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
