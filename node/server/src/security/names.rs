//! Decodes X.509 names.

use anyhow::Context;
use x509_parser::asn1_rs::Tag;
use x509_parser::x509::{AttributeTypeAndValue, X509Name};

/// Returns the common names that are not empty. Fails if one cannot be decoded, because skipping it
/// would make another one the principal.
pub(super) fn common_names(name: &X509Name<'_>) -> anyhow::Result<Vec<String>> {
    let decode = |it: &AttributeTypeAndValue<'_>| match it.attr_value().tag() {
        Tag::BmpString => Ok(it.attr_value().clone().bmpstring()?.string()),
        // In practice, this type holds UTF-8 or Latin-1.
        Tag::T61String => Ok(String::from_utf8(it.as_slice().to_vec())
            .unwrap_or_else(|_| it.as_slice().iter().copied().map(char::from).collect())),
        _ => anyhow::Ok(it.as_str()?.to_owned()),
    };
    let names = name.iter_common_name().filter(|it| !it.as_slice().is_empty()).map(decode);
    let names: anyhow::Result<_> = names.collect();
    names.context("a common name (CN) cannot be decoded. Reissue it as a UTF8String")
}
