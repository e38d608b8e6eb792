//! Macros that derive the Rust type, the protobuf form and the JSON form of a message from one
//! declaration.

/// Declares messages. A field is `name: kind = tag,` with a kind from [`field_kind`]. If its name
/// in etcd's schema differs from its Rust name, it is `name as "schemaName": kind = tag,`. A
/// request that contains lists names its limits: `Request limited by LIMITS { … }`.
macro_rules! messages {
    ($($(#[$doc:meta])* $name:ident $(limited by $limits:path)? { $($fields:tt)* })*) => {$(
        messages!(@next ($(#[$doc])* $name $(, $limits)?) [] $($fields)*);
    )*};
    // An attribute cannot contain a macro call, so fields are translated one at a time.
    (@next $head:tt $done:tt
        $(#[$doc:meta])* $field:ident $(as $json:literal)?: $($kind:ident)+ = $tag:tt, $($rest:tt)*
    ) => {
        $crate::declare::field_kind!(
            ($head $done ($(#[$doc])* $field $($json)?) $($rest)*) $tag $($kind)+
        );
    };
    (@push ($head:tt [$($done:tt)*] $field:tt $($rest:tt)*) $($kind:tt)*) => {
        messages!(@next $head [$($done)* { $field $($kind)* }] $($rest)*);
    };
    (@next ($(#[$doc:meta])* $name:ident $(, $limits:path)?) [$({
        ($(#[$field_doc:meta])* $field:ident $($json:literal)?) [$($prost:tt)*] $rust:ty, $form:ty
    })*]) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, prost::Message)]
        pub struct $name {
            $($(#[$field_doc])* #[prost($($prost)*)] pub $field: $rust,)*
        }

        impl $crate::message::Message for $name {
            $(const LIMITS: Option<$crate::limits::Limits> = Some($limits);)?
        }

        #[allow(unused_variables, reason = "some messages have no fields")]
        impl $crate::json::Object for $name {
            fn write_members<M: serde::ser::SerializeMap>(
                &self, map: &mut M,
            ) -> Result<(), M::Error> {
                $(<$form as $crate::json::Field>::write(
                    [$($json,)? stringify!($field)][0], &self.$field, map
                )?;)*
                Ok(())
            }

            fn read_member<'de, A: serde::de::MapAccess<'de>>(
                &mut self, key: &str, map: &mut A,
            ) -> Result<bool, A::Error> {
                Ok($(<$form as $crate::json::Field>::read(
                    [$($json,)? stringify!($field)][0], &mut self.$field, key, map
                )? ||)* false)
            }
        }

        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, output: S) -> Result<S::Ok, S::Error> {
                <Self as $crate::json::Form>::write(self, output)
            }
        }

        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
                <Self as $crate::json::Form>::read(input)
            }
        }
    };
}

/// Maps the kind of a field to its prost attribute, its Rust type and its JSON form.
macro_rules! field_kind {
    ($s:tt $tag:tt int64) => { messages!(@push $s [int64, tag = $tag] i64, i64); };
    ($s:tt $tag:tt uint64) => { messages!(@push $s [uint64, tag = $tag] u64, u64); };
    ($s:tt $tag:tt uint32) => { messages!(@push $s [uint32, tag = $tag] u32, u32); };
    ($s:tt $tag:tt bool) => { messages!(@push $s [bool, tag = $tag] bool, bool); };
    ($s:tt $tag:tt string) => { messages!(@push $s [string, tag = $tag] String, String); };
    ($s:tt $tag:tt bytes) => { messages!(@push $s [bytes = "bytes", tag = $tag] Bytes, Bytes); };
    ($s:tt $tag:tt enum $t:ident) => { messages!(@push $s [enumeration($t), tag = $tag] i32, $t); };
    ($s:tt $tags:tt oneof $t:ident) => {
        messages!(@push $s [oneof($t), tags = $tags] Option<$t>, $t);
    };
    ($s:tt $tag:tt repeated string) => {
        messages!(@push $s [string, repeated, tag = $tag] Vec<String>, Vec<String>);
    };
    ($s:tt $tag:tt repeated bytes) => {
        messages!(@push $s [bytes = "bytes", repeated, tag = $tag] Vec<Bytes>, Vec<Bytes>);
    };
    ($s:tt $tag:tt repeated enum $t:ident) => {
        messages!(@push $s [enumeration($t), repeated, tag = $tag] Vec<i32>, Vec<$t>);
    };
    ($s:tt $tag:tt repeated $t:ident) => {
        messages!(@push $s [message, repeated, tag = $tag] Vec<$t>, Vec<$t>);
    };
    ($s:tt $tag:tt $t:ident) => {
        messages!(@push $s [message, optional, tag = $tag] Option<$t>, Option<$t>);
    };
}

/// Declares oneofs. A variant is `Variant(Type) as "schema_name": [prost type] = tag,`.
macro_rules! oneofs {
    ($($(#[$doc:meta])* $name:ident {$(
        $(#[$variant_doc:meta])*
        $variant:ident($rust:ty) as $json:literal: [$($prost:tt)*] = $tag:tt,
    )*})*) => {$(
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, prost::Oneof)]
        pub enum $name {
            $($(#[$variant_doc])* #[prost($($prost)*, tag = $tag)] $variant($rust),)*
        }

        impl $crate::json::Field for $name {
            type Value = Option<Self>;

            fn write<M: serde::ser::SerializeMap>(
                _: &str, value: &Option<Self>, map: &mut M,
            ) -> Result<(), M::Error> {
                match value {
                    $(Some(Self::$variant(value)) => {
                        map.serialize_entry($json, &$crate::json::Written::<$rust>(value))
                    })*
                    None => Ok(()),
                }
            }

            fn read<'de, A: serde::de::MapAccess<'de>>(
                _: &str, value: &mut Option<Self>, key: &str, map: &mut A,
            ) -> Result<bool, A::Error> {
                Ok($($crate::json::read_variant::<$rust, _, _>(
                    $json, Self::$variant, value, key, map
                )?)||*)
            }
        }
    )*};
}

/// Declares enums. A variant is `Variant as "SCHEMA_NAME" = number,`. The first is the default.
macro_rules! enums {
    ($($(#[$doc:meta])* $name:ident {
        $($(#[$variant_doc:meta])* $variant:ident as $json:literal = $number:tt,)*
    })*) => {$(
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, prost::Enumeration)]
        #[repr(i32)]
        pub enum $name {
            $($(#[$variant_doc])* $variant = $number,)*
        }

        impl $crate::json::Form for $name {
            type Value = i32;

            fn write<S: serde::Serializer>(value: &i32, output: S) -> Result<S::Ok, S::Error> {
                $crate::json::write_enum(&[$(($json, $number)),*], *value, output)
            }

            fn read<'de, D: serde::Deserializer<'de>>(input: D) -> Result<i32, D::Error> {
                $crate::json::read_integer(&[$(($json, $number)),*], input)
            }
        }
    )*};
}

pub(crate) use {enums, field_kind, messages, oneofs};
