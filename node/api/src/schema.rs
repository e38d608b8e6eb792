//! OpenAPI schemas of string formats. The server validates these strings itself.

use utoipa::ToSchema;

/// A duration of integers with units, such as `1h30m`. The total must be greater than 0 and at most
/// 100 years.
#[derive(ToSchema)]
#[schema(pattern = "^(0+(ms|s|m|h|d|w|y))*0*[1-9][0-9]{0,12}(ms|s|m|h|d|w|y)\
    ((0*[1-9][0-9]{0,12}|0+)(ms|s|m|h|d|w|y))*$")]
pub struct TimeToLive(pub String);

/// Raw bytes.
#[derive(ToSchema)]
#[schema(value_type = String, format = Binary)]
pub struct Binary(pub Vec<u8>);

/// An address that other nodes can connect to, as `host:port`. An IPv6 address must be in brackets.
#[derive(ToSchema)]
#[schema(
    max_length = 261,
    pattern = "^([^:\\s]+|\\[\\S*\\]):0*([1-9][0-9]{0,3}|[1-5][0-9]{4}|6[0-4][0-9]{3}|65[0-4][0-9]{2}|655[0-2][0-9]|6553[0-5])$"
)]
pub struct Address(pub String);
