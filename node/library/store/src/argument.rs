//! Arguments that may be owned or borrowed, and ranges of them.

use std::ops::{
    Bound, Range, RangeBounds, RangeFrom, RangeFull, RangeInclusive, RangeTo, RangeToInclusive,
};

/// A `V`, owned or borrowed. A `&str` stands for a `String`, and each part of a tuple may be borrowed.
#[diagnostic::on_unimplemented(
    message = "expected a value of the type `{V}`, found `{Self}`",
    note = "pass it owned or borrowed. To select by leading fields, call `within` once for each"
)]
pub trait Argument<V> {}

#[diagnostic::do_not_recommend]
impl<V> Argument<V> for V {}

/// An implementation for every tuple of arguments would overlap the one above, so there is one for
/// each place of the first borrowed part.
macro_rules! impl_borrowed {
    ($type:ty, $arg:ty $(, $generic:ident)?) => {
        #[diagnostic::do_not_recommend]
        impl<$($generic)?> Argument<$type> for $arg {}

        impl_borrowed!($type, $arg $(, $generic)?; ; B X);
        impl_borrowed!($type, $arg $(, $generic)?; ; B X, C Y);
        impl_borrowed!($type, $arg $(, $generic)?; ; B X, C Y, D Z);
        impl_borrowed!($type, $arg $(, $generic)?; A;);
        impl_borrowed!($type, $arg $(, $generic)?; A; C Y);
        impl_borrowed!($type, $arg $(, $generic)?; A; C Y, D Z);
        impl_borrowed!($type, $arg $(, $generic)?; A, B;);
        impl_borrowed!($type, $arg $(, $generic)?; A, B; D Z);
        impl_borrowed!($type, $arg $(, $generic)?; A, B, C;);
    };
    ($type:ty, $arg:ty $(, $generic:ident)?; $($owned:ident),*; $($rest:ident $any:ident),*) => {
        #[diagnostic::do_not_recommend]
        impl<$($generic,)? $($owned,)* $($rest, $any: Argument<$rest>),*>
            Argument<($($owned,)* $type, $($rest),*)> for ($($owned,)* $arg, $($any),*)
        {
        }
    };
}

impl_borrowed!(V, &V, V);
impl_borrowed!(String, &str);
impl_borrowed!(String, &&str);

/// A range of [`Argument`]s for the type `V`, such as `10..20`, `"a"..="c"`, `since..`, `..`, or a
/// pair of [`Bound`]s.
#[diagnostic::on_unimplemented(message = "expected a range of `{V}`, found `{Self}`")]
pub trait Bounds<V>: RangeBounds<Self::Value> {
    /// The type of both bounds.
    type Value;
}

impl<V> Bounds<V> for RangeFull {
    type Value = V;
}

macro_rules! impl_bounds {
    ($($type:ty),*) => {$(
        impl<V, A: Argument<V>> Bounds<V> for $type {
            type Value = A;
        }
    )*};
}

impl_bounds!(Range<A>, RangeInclusive<A>, RangeFrom<A>, RangeTo<A>, RangeToInclusive<A>);
impl_bounds!((Bound<A>, Bound<A>));
