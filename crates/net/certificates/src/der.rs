//! Strict parser for DER. Like Go's `cryptobyte`, accepts only one encoding for each value.
//!
//! If two parsers read a certificate differently, an attacker could bypass its restrictions. So
//! lengths and integers must have minimal length, and tags above 30 are refused.

/// Universal tags of X.690, and functions for context-specific ones.
pub(crate) mod tag {
    pub(crate) const BOOLEAN: u8 = 1;
    pub(crate) const INTEGER: u8 = 2;
    pub(crate) const BIT_STRING: u8 = 3;
    pub(crate) const OCTET_STRING: u8 = 4;
    pub(crate) const OID: u8 = 6;
    pub(crate) const UTF8_STRING: u8 = 12;
    pub(crate) const NUMERIC_STRING: u8 = 18;
    pub(crate) const PRINTABLE_STRING: u8 = 19;
    pub(crate) const T61_STRING: u8 = 20;
    pub(crate) const IA5_STRING: u8 = 22;
    pub(crate) const UTC_TIME: u8 = 23;
    pub(crate) const GENERALIZED_TIME: u8 = 24;
    pub(crate) const BMP_STRING: u8 = 30;
    pub(crate) const SEQUENCE: u8 = 0x30;
    pub(crate) const SET: u8 = 0x31;

    /// Returns the context-specific tag of a primitive value.
    pub(crate) const fn context(number: u8) -> u8 {
        0x80 | number
    }

    /// Returns the context-specific tag of a constructed value.
    pub(crate) const fn constructed(number: u8) -> u8 {
        0xa0 | number
    }
}

/// One value with its tag.
#[derive(Clone, Copy)]
pub(crate) struct Element<'a> {
    pub(crate) tag: u8,
    /// Tag, length and content.
    pub(crate) whole: &'a [u8],
    /// The content alone.
    pub(crate) content: &'a [u8],
}

/// A bit string. Some bits of its last byte may be unused.
#[derive(Clone, Copy)]
pub(crate) struct Bits<'a> {
    pub(crate) bytes: &'a [u8],
    pub(crate) unused: u8,
}

impl Bits<'_> {
    /// Returns whether bit `index` is set, counted from the highest bit of the first byte.
    pub(crate) fn has(&self, index: usize) -> bool {
        self.bytes.get(index / 8).is_some_and(|byte| byte & (0x80 >> (index % 8)) != 0)
    }
}

/// The unread bytes. Each method returns `None` if the next value is not of the expected kind.
#[derive(Clone, Copy)]
pub(crate) struct Reader<'a>(pub(crate) &'a [u8]);

impl<'a> Reader<'a> {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether the next value has this tag.
    pub(crate) fn is_next(&self, tag: u8) -> bool {
        self.0.first() == Some(&tag)
    }

    /// Reads the next value of any kind.
    pub(crate) fn any(&mut self) -> Option<Element<'a>> {
        let (&tag, &first) = (self.0.first()?, self.0.get(1)?);
        if tag & 0x1f == 0x1f {
            return None;
        }
        let (header, length) = if first & 0x80 == 0 {
            (2, usize::from(first))
        } else {
            let count = usize::from(first & 0x7f);
            if count == 0 || count > 4 {
                return None;
            }
            let bytes = self.0.get(2..2 + count)?;
            let length = bytes.iter().fold(0, |sum, byte| sum << 8 | u64::from(*byte));
            if length < 128 || bytes[0] == 0 {
                return None;
            }
            (2 + count, usize::try_from(length).ok()?)
        };
        let end = header.checked_add(length)?;
        let whole = self.0.get(..end)?;
        self.0 = &self.0[end..];
        Some(Element { tag, whole, content: &whole[header..] })
    }

    /// Reads the next value, which must have this tag. Returns it with its tag and length.
    pub(crate) fn whole(&mut self, tag: u8) -> Option<&'a [u8]> {
        self.any().filter(|element| element.tag == tag).map(|element| element.whole)
    }

    /// Reads the content of the next value, which must have this tag.
    pub(crate) fn read(&mut self, tag: u8) -> Option<&'a [u8]> {
        self.any().filter(|element| element.tag == tag).map(|element| element.content)
    }

    /// Returns a reader for the content of the next value.
    pub(crate) fn enter(&mut self, tag: u8) -> Option<Reader<'a>> {
        self.read(tag).map(Reader)
    }

    /// Reads the next value if it has this tag. Returns `None` only for an invalid value.
    pub(crate) fn optional(&mut self, tag: u8) -> Option<Option<Reader<'a>>> {
        if self.is_next(tag) { self.enter(tag).map(Some) } else { Some(None) }
    }

    pub(crate) fn boolean(&mut self) -> Option<bool> {
        match self.read(tag::BOOLEAN)? {
            [0] => Some(false),
            [0xff] => Some(true),
            _ => None,
        }
    }

    /// Reads an integer as bytes in two's complement, with minimal length.
    pub(crate) fn integer(&mut self, tag: u8) -> Option<&'a [u8]> {
        let bytes = self.read(tag)?;
        match bytes {
            [] => None,
            [0, next, ..] if next & 0x80 == 0 => None,
            [0xff, next, ..] if next & 0x80 != 0 => None,
            _ => Some(bytes),
        }
    }

    /// Reads an integer above zero, and returns it without leading zeros.
    pub(crate) fn positive(&mut self) -> Option<&'a [u8]> {
        match self.integer(tag::INTEGER)? {
            [0] | [0x80..=0xff, ..] => None,
            [0, bytes @ ..] | bytes => Some(bytes),
        }
    }

    /// Reads an integer of up to 64 bits.
    pub(crate) fn number(&mut self, tag: u8) -> Option<i64> {
        let bytes = self.integer(tag)?;
        let negative = bytes[0] & 0x80 != 0;
        let start = if negative { -1 } else { 0 };
        (bytes.len() <= 8)
            .then(|| bytes.iter().fold(start, |sum: i64, byte| sum << 8 | i64::from(*byte)))
    }

    /// Reads an object identifier. Its components may have up to 31 bits.
    pub(crate) fn oid(&mut self) -> Option<&'a [u8]> {
        let bytes = self.read(tag::OID)?;
        let mut component: u64 = 0;
        let mut begins = true;
        for byte in bytes {
            if begins && *byte == 0x80 {
                return None;
            }
            component = component << 7 | u64::from(byte & 0x7f);
            if component >> 31 != 0 {
                return None;
            }
            begins = byte & 0x80 == 0;
            if begins {
                component = 0;
            }
        }
        (begins && !bytes.is_empty()).then_some(bytes)
    }

    pub(crate) fn bits(&mut self) -> Option<Bits<'a>> {
        let (&unused, bytes) = self.read(tag::BIT_STRING)?.split_first()?;
        let last = bytes.last().copied();
        let fits = match last {
            None => unused == 0,
            Some(last) => unused <= 7 && u32::from(last) & ((1 << unused) - 1) == 0,
        };
        fits.then_some(Bits { bytes, unused })
    }

    /// Reads a bit string without unused bits, such as a key or a signature.
    pub(crate) fn octets_of_bits(&mut self) -> Option<&'a [u8]> {
        self.bits().filter(|bits| bits.unused == 0).map(|bits| bits.bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_shortest_encoding_is_read() {
        assert_eq!(Reader(&[2, 1, 5]).number(tag::INTEGER), Some(5));
        assert_eq!(Reader(&[2, 2, 0xff, 0x7f]).number(tag::INTEGER), Some(-129));
        let wrong: [&[u8]; 8] = [
            &[2, 2, 0, 5],          // a zero too many
            &[2, 2, 0xff, 0x80],    // the same for a negative number
            &[2, 0x81, 1, 5],       // a long length for a short value
            &[2, 0x82, 0, 0x80, 5], // a length that begins with a zero
            &[2, 0x80, 5, 0, 0],    // a length that is not said
            &[2, 3, 5],             // cut off
            &[0x1f, 1, 5],          // a long tag
            &[2, 0],
        ];
        for bytes in wrong {
            assert_eq!(Reader(bytes).number(tag::INTEGER), None, "{bytes:?}");
        }
    }

    #[test]
    fn object_identifiers_have_small_components() {
        assert!(Reader(&[6, 3, 0x55, 0x1d, 0x0f]).oid().is_some());
        assert!(Reader(&[6, 2, 0x55, 0x80]).oid().is_none());
        assert!(Reader(&[6, 3, 0x55, 0x80, 1]).oid().is_none());
        assert!(Reader(&[6, 6, 0x55, 0x88, 0x80, 0x80, 0x80, 0]).oid().is_none());
        assert!(Reader(&[6, 6, 0x55, 0x87, 0xff, 0xff, 0xff, 0x7f]).oid().is_some());
    }

    #[test]
    fn unused_bits_are_zero() {
        assert!(Reader(&[3, 2, 5, 0xa0]).bits().is_some_and(|bits| bits.has(0) && !bits.has(1)));
        assert!(Reader(&[3, 2, 5, 0xb0]).bits().is_none());
        assert!(Reader(&[3, 1, 1]).bits().is_none());
        assert!(Reader(&[3, 2, 8, 0]).bits().is_none());
    }
}
