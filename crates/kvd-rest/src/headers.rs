//! The request headers that kvd knows, borrowed from the request. Each name is recognized once, so a lookup compares no text.

use http::HeaderMap;

macro_rules! known_headers {
    ($($variant:ident $name:literal)*) => {
        /// The name of a header that affects the meaning, the access checks or the framing of a request.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Header {
            $($variant,)*
        }

        impl Header {
            // The compiler turns this chain into a jump by the length of the name.
            #[inline]
            fn parse(name: &str) -> Option<Header> {
                $(if is_name(name.as_bytes(), $name) { return Some(Header::$variant); })*
                None
            }
        }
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
    KvdQueryEncoding b"kvd-query-encoding"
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

/// Compares a valid header name with a name of lower-case letters and dashes. Setting the bit for lower case turns no other
/// character of a valid name into one of those.
#[inline(always)]
fn is_name<const N: usize>(name: &[u8], known: &[u8; N]) -> bool {
    // Compare four bytes at a time. The last word may overlap the previous one.
    let word = |text: &[u8], at: usize| u32::from_ne_bytes([text[at], text[at + 1], text[at + 2], text[at + 3]]);
    let mut starts = (0..N.div_ceil(4)).map(|index| (4 * index).min(N - 4));
    name.len() == N && starts.all(|at| word(name, at) | 0x2020_2020 == word(known, at))
}

impl Header {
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
            let Some(header) = Header::parse(name) else { continue };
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
