//! Distinguished names: validation and formatting.

use der::asn1::AnyRef;
use der::{Decode as _, Tag, Tagged as _};

use crate::asn1::{Attribute, items};

/// Maximum length of a name in messages, because the issuer of a certificate chooses its length.
const FORMATTED_CHARS_MAX: usize = 200;

/// OID of the attribute `CN`.
const COMMON_NAME: &[u8] = &[0x55, 4, 3];

/// Returns the attributes of a name in their order: the identifier and the text of each.
pub(crate) fn attributes(name: &[u8]) -> Option<Vec<(&[u8], String)>> {
    let mut found = Vec::new();
    for set in Vec::<AnyRef<'_>>::from_der(name).ok()? {
        set.tag().assert_eq(Tag::Set).ok()?;
        for Attribute { id, value } in items(set)? {
            found.push((id.0, text(value)?));
        }
    }
    Some(found)
}

/// Returns the common name. Like Go, takes the last if there are several.
pub(crate) fn common_name(name: &[u8]) -> Option<String> {
    let mut all = attributes(name)?.into_iter().rev();
    all.find(|(oid, _)| *oid == COMMON_NAME).map(|(_, text)| text)
}

/// Formats a name for messages: `CN=etcd,O=example`, without control characters and with limited
/// length.
pub(crate) fn format_name(name: &[u8]) -> String {
    let all = attributes(name).unwrap_or_default();
    let parts = all.iter().rev().map(|(oid, text)| format!("{}={text}", short_name(oid)));
    let text = parts.collect::<Vec<_>>().join(",");
    let mut shown: String =
        text.chars().take(FORMATTED_CHARS_MAX).flat_map(char::escape_debug).collect();
    if text.chars().nth(FORMATTED_CHARS_MAX).is_some() {
        shown.push('…');
    }
    shown
}

fn short_name(oid: &[u8]) -> String {
    let known = match oid {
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
    known.to_owned()
}

/// Returns the text of a string, if all characters are valid for its type. Like Go, accepts `*` and
/// `&` as printable.
fn text(value: AnyRef<'_>) -> Option<String> {
    let bytes = value.value();
    let is_printable = |byte: &u8| byte.is_ascii_alphanumeric() || b" '()+,-./:=?*&".contains(byte);
    let all_are = |allowed: &dyn Fn(&u8) -> bool| {
        bytes.iter().all(allowed).then(|| String::from_utf8_lossy(bytes).into_owned())
    };
    match value.tag() {
        Tag::Utf8String => String::from_utf8(bytes.to_vec()).ok(),
        Tag::PrintableString => all_are(&is_printable),
        Tag::Ia5String => all_are(&u8::is_ascii),
        Tag::NumericString => all_are(&|byte| byte.is_ascii_digit() || *byte == b' '),
        // Decoded as Latin-1, which is common practice.
        Tag::TeletexString => Some(bytes.iter().map(|byte| char::from(*byte)).collect()),
        Tag::BmpString if bytes.len().is_multiple_of(2) => {
            let bytes = bytes.strip_suffix(&[0, 0]).unwrap_or(bytes);
            let units = bytes.chunks(2).map(|pair| u16::from_be_bytes([pair[0], pair[1]]));
            units.map(basic_char).collect()
        }
        _ => None,
    }
}

/// Returns a character of Unicode's first plane, unless it is reserved.
fn basic_char(unit: u16) -> Option<char> {
    let reserved = matches!(unit, 0xfdd0..=0xfdef | 0xfffe | 0xffff);
    char::from_u32(u32::from(unit)).filter(|_| !reserved)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(tag: Tag, content: &[u8]) -> Option<String> {
        text(AnyRef::new(tag, content).unwrap())
    }

    #[test]
    fn strings_hold_what_their_types_allow() {
        assert_eq!(value(Tag::PrintableString, b"*.a & b").as_deref(), Some("*.a & b"));
        assert_eq!(value(Tag::PrintableString, b"a@b"), None);
        assert_eq!(value(Tag::Ia5String, b"a@b").as_deref(), Some("a@b"));
        assert_eq!(value(Tag::TeletexString, b"\xe4").as_deref(), Some("ä"));
        assert_eq!(value(Tag::Utf8String, b"\xe4"), None);
        assert_eq!(value(Tag::BmpString, &[0, 0xe4, 0, 0]).as_deref(), Some("ä"));
        assert_eq!(value(Tag::BmpString, &[0xd8, 0]), None);
        assert_eq!(value(Tag::BmpString, &[0xfd, 0xd0]), None);
        // Go does not know this type.
        assert_eq!(value(Tag::VisibleString, b"a"), None);
    }
}
