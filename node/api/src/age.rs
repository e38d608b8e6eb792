//! `/age`: lists of ages by name.

use serde::{Deserialize, Serialize};

/// The name and the age to append. Other fields are ignored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AppendRequest {
    /// The name of the list, 1 to 256 bytes.
    #[cfg_attr(feature = "openapi", schema(min_length = 1, max_length = 256))]
    pub name: String,
    /// An integer from 0 to 150, given as a number or a string of digits.
    #[cfg_attr(feature = "openapi", schema(schema_with = age_schema))]
    pub age: u8,
}

/// Returns the schema of an age: an integer or a string of digits.
#[cfg(feature = "openapi")]
fn age_schema() -> utoipa::openapi::Schema {
    use utoipa::openapi::{ObjectBuilder, OneOfBuilder, Type};

    let number =
        ObjectBuilder::new().schema_type(Type::Integer).minimum(Some(0)).maximum(Some(150));
    let digits = ObjectBuilder::new()
        .schema_type(Type::String)
        .pattern(Some("^0*([0-9]{1,2}|1[0-4][0-9]|150)$"));
    OneOfBuilder::new().item(number).item(digits).build().into()
}

/// The result of appending an age.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AppendResponse {
    /// The name of the list.
    pub name: String,
    /// The age in years.
    #[cfg_attr(feature = "openapi", schema(minimum = 0, maximum = 150))]
    pub age: u8,
    /// The list's revision after the append.
    #[cfg_attr(feature = "openapi", schema(minimum = 1))]
    pub revision: u64,
}
