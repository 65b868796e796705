//! The request headers that kvd knows, borrowed from the request. Each name is recognized once, so a lookup compares no text.

use http::HeaderMap;

macro_rules! known_headers {
    ($($variant:ident $name:literal)*) => {
        /// The name of a header that affects the meaning, the access checks or the framing of a request.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Header {
            $($variant,)*
        }

        const NAMES: &[(Header, &[u8])] = &[$((Header::$variant, $name),)*];
    };
}

known_headers! {
    Accept b"accept"
    AcceptEncoding b"accept-encoding"
    Authorization b"authorization"
    Connection b"connection"
    ContentEncoding b"content-encoding"
    ContentLength b"content-length"
    ContentRange b"content-range"
    ContentType b"content-type"
    Expect b"expect"
    Host b"host"
    IfMatch b"if-match"
    IfNoneMatch b"if-none-match"
    IfRange b"if-range"
    KvdKey b"kvd-key"
    KvdQuery b"kvd-query"
    KvdTicket b"kvd-ticket"
    KvdTtl b"kvd-ttl"
    KvdTx b"kvd-tx"
    KvdWriter b"kvd-writer"
    LastEventId b"last-event-id"
    Origin b"origin"
    Prefer b"prefer"
    Range b"range"
    SecFetchMode b"sec-fetch-mode"
    SecFetchSite b"sec-fetch-site"
    TransferEncoding b"transfer-encoding"
    Upgrade b"upgrade"
    UpstashEncoding b"upstash-encoding"
}

/// Setting this bit turns a letter to lower case. It turns no other character of a valid name into a letter or a dash.
const LOWER_CASE: u8 = 0x20;

/// The known header for each result of [`slot`].
const SLOTS: [Option<Header>; 256] = {
    let mut slots = [None; 256];
    let mut index = 0;
    while index < NAMES.len() {
        let (header, name) = NAMES[index];
        assert!(slots[slot(name)].replace(header).is_none(), "two names have the same slot; change the factors");
        index += 1;
    }
    slots
};

/// Hashes a name of at least four bytes, ignoring its case.
#[inline(always)]
const fn slot(name: &[u8]) -> usize {
    let first = (name[0] | LOWER_CASE) as usize;
    let third_last = (name[name.len() - 3] | LOWER_CASE) as usize;
    (2 * name.len() + 7 * first + third_last) % 256
}

impl Header {
    #[inline(always)]
    fn parse(name: &[u8]) -> Option<Header> {
        let last_word = name.last_chunk()?;
        let header = SLOTS[slot(name)]?;
        let (_, known) = NAMES[header as usize];

        // Compare four bytes at a time. The last word may overlap the previous one.
        let is_same = |word: &[u8; 4], known: &[u8; 4]| {
            u32::from_ne_bytes(*word) | u32::from_ne_bytes([LOWER_CASE; 4]) == u32::from_ne_bytes(*known)
        };
        if name.len() != known.len() || !is_same(last_word, known.last_chunk()?) {
            return None;
        }
        for (word, known) in name.as_chunks().0.iter().zip(known.as_chunks().0) {
            if !is_same(word, known) {
                return None;
            }
        }
        Some(header)
    }

    #[inline]
    fn bit(self) -> u64 {
        1 << self as u32
    }
}

/// The value of one header line.
#[derive(Clone, Copy, Debug)]
pub struct FieldValue<'a>(&'a [u8]);

impl<'a> FieldValue<'a> {
    #[inline]
    pub fn as_bytes(self) -> &'a [u8] {
        self.0
    }

    /// Returns the value if it is ASCII text.
    #[inline]
    pub fn to_str(self) -> Option<&'a str> {
        str::from_utf8(self.0).ok().filter(|text| text.is_ascii())
    }
}

impl PartialEq<&str> for FieldValue<'_> {
    #[inline]
    fn eq(&self, text: &&str) -> bool {
        self.0 == text.as_bytes()
    }
}

/// The known headers of a request.
#[derive(Debug)]
pub struct Headers<'a> {
    fields: Vec<(Header, FieldValue<'a>)>,
    /// One bit for each header that occurs, and for each that occurs more than once.
    present: u64,
    repeated: u64,
}

impl<'a> Headers<'a> {
    /// Selects the known headers among `count` lines, whose names must be valid.
    #[inline]
    pub(crate) fn new(count: usize, lines: impl Iterator<Item = (&'a str, &'a [u8])>) -> Headers<'a> {
        let mut headers = Headers { fields: Vec::with_capacity(count), present: 0, repeated: 0 };
        for (name, value) in lines {
            let Some(header) = Header::parse(name.as_bytes()) else { continue };
            headers.repeated |= headers.present & header.bit();
            headers.present |= header.bit();
            headers.fields.push((header, FieldValue(value)));
        }
        headers
    }

    pub fn of_map(map: &'a HeaderMap) -> Headers<'a> {
        Headers::new(map.len(), map.iter().map(|(name, value)| (name.as_str(), value.as_bytes())))
    }

    #[inline]
    pub fn contains(&self, header: Header) -> bool {
        self.present & header.bit() != 0
    }

    #[inline]
    pub fn contains_any(&self, headers: &[Header]) -> bool {
        self.present & headers.iter().fold(0, |bits, header| bits | header.bit()) != 0
    }

    #[inline]
    pub fn is_repeated(&self, header: Header) -> bool {
        self.repeated & header.bit() != 0
    }

    /// Returns whether any known header occurs more than once.
    #[inline]
    pub(crate) fn has_repeated(&self) -> bool {
        self.repeated != 0
    }

    /// Returns the first value of a header.
    #[inline]
    pub fn get(&self, header: Header) -> Option<FieldValue<'a>> {
        self.get_all(header).next()
    }

    #[inline]
    pub fn get_all(&self, header: Header) -> impl Iterator<Item = FieldValue<'a>> {
        let fields = if self.contains(header) { &self.fields[..] } else { &[] };
        fields.iter().filter(move |(name, _)| *name == header).map(|(_, value)| *value)
    }

    #[inline]
    pub(crate) fn iter(&self) -> impl Iterator<Item = (Header, FieldValue<'a>)> {
        self.fields.iter().copied()
    }
}

#[cfg(test)]
mod tests {
    use http::HeaderName;

    use super::*;

    #[test]
    fn a_name_matches_in_any_case_but_with_no_other_change() {
        for (header, known) in NAMES {
            assert_eq!(Header::parse(&known.to_ascii_uppercase()), Some(*header));
            assert_eq!(Header::parse(&known[1..]), None);

            for index in 0..known.len() {
                for byte in (0..=u8::MAX).filter(|byte| HeaderName::from_bytes(&[*byte]).is_ok()) {
                    let mut name = known.to_vec();
                    name[index] = byte;
                    assert_eq!(Header::parse(&name), name.eq_ignore_ascii_case(known).then_some(*header));
                }
            }
        }
    }
}
