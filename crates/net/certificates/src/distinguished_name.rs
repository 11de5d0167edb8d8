//! Distinguished names: validation and formatting.

use der::asn1::AnyRef;
use der::{Decode as _, Tag, Tagged as _};

use crate::asn1::{Attribute, decode_items};

/// Maximum length of a name in error messages. An attacker can make names arbitrarily long.
const FORMATTED_CHARS_MAX: usize = 200;

/// OID of the attribute `CN`.
const COMMON_NAME: &[u8] = &[0x55, 4, 3];

/// Returns the OID and value of each attribute in order, or `None` if the name is malformed.
pub(crate) fn parse_attributes(name: &[u8]) -> Option<Vec<(&[u8], String)>> {
    let mut attributes = Vec::new();
    for attribute_set in Vec::<AnyRef<'_>>::from_der(name).ok()? {
        attribute_set.tag().assert_eq(Tag::Set).ok()?;
        for Attribute { id, value } in decode_items(attribute_set)? {
            attributes.push((id.0, decode_string(value)?));
        }
    }
    Some(attributes)
}

/// Returns the common name. Like Go, uses the last one if there are several.
pub(crate) fn common_name(name: &[u8]) -> Option<String> {
    let attributes = parse_attributes(name)?;
    attributes.into_iter().rfind(|(oid, _)| *oid == COMMON_NAME).map(|(_, value)| value)
}

/// Formats a name for messages, such as `CN=etcd,O=example`. Escapes control characters and
/// truncates long names.
pub(crate) fn format_name(name: &[u8]) -> String {
    let attributes = parse_attributes(name).unwrap_or_default();
    let formatted_attributes =
        attributes.iter().rev().map(|(oid, text)| format!("{}={text}", attribute_label(oid)));
    let full_name = formatted_attributes.collect::<Vec<_>>().join(",");

    let mut output: String =
        full_name.chars().take(FORMATTED_CHARS_MAX).flat_map(char::escape_debug).collect();
    if full_name.chars().nth(FORMATTED_CHARS_MAX).is_some() {
        output.push('…');
    }
    output
}

fn attribute_label(oid: &[u8]) -> String {
    let label = match oid {
        COMMON_NAME => "CN",
        [0x55, 4, 5] => "SERIALNUMBER",
        [0x55, 4, 6] => "C",
        [0x55, 4, 7] => "L",
        [0x55, 4, 8] => "ST",
        [0x55, 4, 9] => "STREET",
        [0x55, 4, 10] => "O",
        [0x55, 4, 11] => "OU",
        [0x55, 4, 17] => "POSTALCODE",
        other => return format!("#{}", hex::encode(other)),
    };
    label.to_owned()
}

/// Decodes an ASN.1 string if all characters are valid for its type. Like Go, accepts `*` and `&`
/// in a `PrintableString`.
fn decode_string(value: AnyRef<'_>) -> Option<String> {
    let bytes = value.value();
    let is_printable = |byte: &u8| byte.is_ascii_alphanumeric() || b" '()+,-./:=?*&".contains(byte);
    let decode_ascii = |is_allowed: &dyn Fn(&u8) -> bool| {
        bytes.iter().all(is_allowed).then(|| String::from_utf8_lossy(bytes).into_owned())
    };

    match value.tag() {
        Tag::Utf8String => String::from_utf8(bytes.to_vec()).ok(),
        Tag::PrintableString => decode_ascii(&is_printable),
        Tag::Ia5String => decode_ascii(&u8::is_ascii),
        Tag::NumericString => decode_ascii(&|byte| byte.is_ascii_digit() || *byte == b' '),
        // Decoded as Latin-1, which is common practice.
        Tag::TeletexString => Some(bytes.iter().map(|byte| char::from(*byte)).collect()),
        Tag::BmpString if bytes.len().is_multiple_of(2) => {
            let bytes = bytes.strip_suffix(&[0, 0]).unwrap_or(bytes);
            let code_units = bytes.chunks(2).map(|pair| u16::from_be_bytes([pair[0], pair[1]]));
            code_units.map(decode_bmp_char).collect()
        }
        _ => None,
    }
}

/// Decodes a character of the Basic Multilingual Plane, rejecting surrogates and noncharacters.
fn decode_bmp_char(code_unit: u16) -> Option<char> {
    let is_noncharacter = matches!(code_unit, 0xfdd0..=0xfdef | 0xfffe | 0xffff);
    char::from_u32(u32::from(code_unit)).filter(|_| !is_noncharacter)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode_tagged(tag: Tag, content: &[u8]) -> Option<String> {
        decode_string(AnyRef::new(tag, content).unwrap())
    }

    #[test]
    fn decode_string_rejects_characters_invalid_for_asn1_type() {
        assert_eq!(decode_tagged(Tag::PrintableString, b"*.a & b").as_deref(), Some("*.a & b"));
        assert_eq!(decode_tagged(Tag::PrintableString, b"a@b"), None);
        assert_eq!(decode_tagged(Tag::Ia5String, b"a@b").as_deref(), Some("a@b"));
        assert_eq!(decode_tagged(Tag::TeletexString, b"\xe4").as_deref(), Some("ä"));
        assert_eq!(decode_tagged(Tag::Utf8String, b"\xe4"), None);
        assert_eq!(decode_tagged(Tag::BmpString, &[0, 0xe4, 0, 0]).as_deref(), Some("ä"));
        assert_eq!(decode_tagged(Tag::BmpString, &[0xd8, 0]), None);
        assert_eq!(decode_tagged(Tag::BmpString, &[0xfd, 0xd0]), None);
        // Go does not support `VisibleString`.
        assert_eq!(decode_tagged(Tag::VisibleString, b"a"), None);
    }
}
