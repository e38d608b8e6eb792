//! Enums in responses, to which a newer server may add variants.

/// Declares an enum of snake case strings, plus an `Unknown` variant for any other string. The
/// OpenAPI schema omits `Unknown`, because a server never sends it.
macro_rules! open_enum {
    ($(#[$doc:meta])* pub enum $name:ident { $($(#[$variant_doc:meta])* $variant:ident,)* }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
        #[serde(rename_all = "snake_case")]
        pub enum $name {
            $($(#[$variant_doc])* $variant,)*
            /// A value that this version does not know.
            #[serde(other)]
            Unknown,
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                serde::Serialize::serialize(self, f)
            }
        }

        #[cfg(feature = "openapi")]
        const _: () = {
            $(#[$doc])*
            #[derive(utoipa::ToSchema)]
            #[schema(rename_all = "snake_case")]
            #[allow(dead_code, reason = "only describes the schema")]
            enum Known { $($variant,)* }

            impl utoipa::PartialSchema for $name {
                fn schema() -> utoipa::openapi::RefOr<utoipa::openapi::Schema> {
                    <Known as utoipa::PartialSchema>::schema()
                }
            }

            impl utoipa::ToSchema for $name {}
        };
    };
}

pub(crate) use open_enum;
