//! A minimal X.509 parser for two fields that the TLS library ignores: the common name and the public key. The common
//! name is needed because other database clients check it if there are no subject alternative names. The public key is
//! needed for version 1 certificates, which the commands in PostgreSQL's documentation produce.

/// The DER tag of a sequence.
const SEQUENCE: u8 = 0x30;
/// The DER tag of the optional version field.
const VERSION: u8 = 0xA0;
/// The object identifier of `commonName`.
const COMMON_NAME: &[u8] = &[0x55, 0x04, 0x03];
/// The object identifier of the extension `subjectAltName`, with its tag and length.
const ALTERNATIVE_NAMES: &[u8] = &[0x06, 0x03, 0x55, 0x1D, 0x11];

/// The parts of a certificate that the TLS library ignores.
pub(crate) struct Certificate<'a> {
    subject: &'a [u8],
    /// The public key with its algorithm, in DER.
    pub(crate) key: &'a [u8],
    has_alternative_names: bool,
}

impl<'a> Certificate<'a> {
    pub(crate) fn read(der: &'a [u8]) -> Option<Self> {
        let fields = Element::read(Element::read(der)?.value)?.value;
        let mut rest = fields;
        if let Some(version) = Element::read(fields).filter(|element| element.tag == VERSION) {
            rest = version.after;
        }
        // Skip the serial number, the algorithm, the issuer and the dates.
        for _ in 0..4 {
            rest = Element::read(rest)?.after;
        }
        let subject = Element::read(rest)?;
        let key = Element::read(subject.after)?;
        let has_alternative_names = key.after.windows(ALTERNATIVE_NAMES.len()).any(|bytes| bytes == ALTERNATIVE_NAMES);
        Some(Self { subject: subject.value, key: key.whole, has_alternative_names })
    }

    /// Returns the algorithm identifier and the bytes of the public key.
    pub(crate) fn split_key(&self) -> Option<(&'a [u8], &'a [u8])> {
        let algorithm = Element::read(Element::read(self.key)?.value)?;
        // A bit string starts with the number of unused bits.
        Some((algorithm.value, Element::read(algorithm.after)?.value.strip_prefix(&[0])?))
    }

    /// Returns whether the common name matches this host. The common name is ignored if there are alternative names.
    pub(crate) fn matches_host(&self, host: &str) -> bool {
        let Some(name) = self.common_name().filter(|_| !self.has_alternative_names) else { return false };
        let is_wildcard_for = |host: &str| {
            let domain = name.strip_prefix("*.").filter(|domain| domain.contains('.'));
            domain.zip(host.split_once('.')).is_some_and(|(domain, (_, rest))| domain.eq_ignore_ascii_case(rest))
        };
        name.eq_ignore_ascii_case(host) || is_wildcard_for(host)
    }

    fn common_name(&self) -> Option<&'a str> {
        let mut rest = self.subject;
        while let Some(names) = Element::read(rest) {
            rest = names.after;
            let attribute = Element::read(names.value).filter(|attribute| attribute.tag == SEQUENCE)?;
            let object_id = Element::read(attribute.value)?;
            if object_id.value == COMMON_NAME {
                return std::str::from_utf8(Element::read(object_id.after)?.value).ok();
            }
        }
        None
    }
}

/// One DER element, and the bytes after it.
struct Element<'a> {
    tag: u8,
    value: &'a [u8],
    whole: &'a [u8],
    after: &'a [u8],
}

impl<'a> Element<'a> {
    fn read(bytes: &'a [u8]) -> Option<Self> {
        let (&[tag, length], rest) = bytes.split_first_chunk::<2>()?;
        let (length, rest) = match length {
            0..=0x7F => (usize::from(length), rest),
            // Long form: the low bits give the size of the length field.
            0x81..=0x83 => {
                let (length_bytes, rest) = rest.split_at_checked(usize::from(length - 0x80))?;
                (length_bytes.iter().fold(0, |sum, byte| sum << 8 | usize::from(*byte)), rest)
            }
            _ => return None,
        };
        let (value, after) = rest.split_at_checked(length)?;
        Some(Self { tag, value, whole: &bytes[..bytes.len() - after.len()], after })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn any_bytes_are_read_without_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            if let Some(certificate) = Certificate::read(&bytes) {
                certificate.matches_host("h");
            }
        }
    }
}
