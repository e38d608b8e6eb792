//! The messages of membership changes, which `transport` carries and `membership` acts on.

pub(crate) mod join;
pub(crate) mod member_change;
pub(crate) mod member_change_error;
