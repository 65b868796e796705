//! A reply as a client receives it.

use std::fmt;
use std::io::BufRead;

use kvd_resp::double;
use kvd_types::Item;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Protocol {
    Resp2 = 2,
    Resp3 = 3,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reply {
    Null,
    NullArray,
    Status(String),
    Error(String),
    Integer(i64),
    Double(Vec<u8>),
    Bytes(Vec<u8>),
    Array(Vec<Reply>),
    Set(Vec<Reply>),
    /// Alternating names and values.
    Map(Vec<Reply>),
}

impl Reply {
    pub(crate) fn read(reader: &mut dyn BufRead) -> Reply {
        let mut line = String::new();
        reader.read_line(&mut line).expect("the server replies");
        let (tag, text) = line.strip_suffix("\r\n").expect("the server keeps the connection open").split_at(1);

        let number = || text.parse::<usize>().expect("a length is a number");
        let mut read_items = |count: usize| (0..count).map(|_| Reply::read(reader)).collect();
        match (tag, text) {
            ("_", _) | ("$", "-1") => Reply::Null,
            ("*", "-1") => Reply::NullArray,
            ("+", _) => Reply::Status(text.to_owned()),
            ("-", _) => Reply::Error(text.to_owned()),
            (":", _) => Reply::Integer(text.parse().expect("an integer is a number")),
            (",", _) => Reply::Double(text.into()),
            ("*", _) => Reply::Array(read_items(number())),
            ("~", _) => Reply::Set(read_items(number())),
            ("%", _) => Reply::Map(read_items(2 * number())),
            ("$", _) => {
                let mut bytes = vec![0; number() + 2];
                reader.read_exact(&mut bytes).expect("the server sends the whole string");
                bytes.truncate(number());
                Reply::Bytes(bytes)
            }
            _ => panic!("unexpected reply {line:?}"),
        }
    }

    /// Converts the next item of an answer and its contents.
    pub(crate) fn from_items(items: &mut dyn Iterator<Item = Item<'_>>, protocol: Protocol) -> Reply {
        let item = items.next().expect("the answer is complete");
        let mut convert = |count: usize| (0..count).map(|_| Reply::from_items(items, protocol)).collect::<Vec<_>>();

        match (item, protocol) {
            (Item::Null, _) | (Item::NullArray, Protocol::Resp3) => Reply::Null,
            (Item::NullArray, Protocol::Resp2) => Reply::NullArray,
            (Item::Status(text), _) => Reply::Status(text.to_owned()),
            (Item::Integer(number), _) => Reply::Integer(number),
            (Item::Bytes(bytes), _) => Reply::Bytes(bytes.to_vec()),
            (Item::Double(number), _) => {
                let mut text = Vec::new();
                double::format(number, |digits| text.extend_from_slice(digits));
                if protocol == Protocol::Resp2 { Reply::Bytes(text) } else { Reply::Double(text) }
            }
            (Item::Decimal(text), Protocol::Resp2) => Reply::Bytes(text.into()),
            (Item::Decimal(text), Protocol::Resp3) => Reply::Double(text.into()),
            (Item::Array(len), _) | (Item::Set(len), Protocol::Resp2) => Reply::Array(convert(len)),
            (Item::Set(len), Protocol::Resp3) => Reply::Set(convert(len)),
            (Item::Map(len) | Item::Pairs(len), Protocol::Resp2) => Reply::Array(convert(2 * len)),
            (Item::Map(len) | Item::NestedMap(len), Protocol::Resp3) => Reply::Map(convert(2 * len)),
            (Item::Pairs(len), Protocol::Resp3) | (Item::NestedMap(len), Protocol::Resp2) => {
                Reply::Array((0..len).map(|_| Reply::Array(convert(2))).collect())
            }
        }
    }

    pub(crate) fn is_error(&self) -> bool {
        matches!(self, Reply::Error(_))
    }

    /// Returns the items of an aggregate. Other replies have none.
    pub(crate) fn items(&mut self) -> &mut [Reply] {
        match self {
            Reply::Array(items) | Reply::Set(items) | Reply::Map(items) => items,
            _ => &mut [],
        }
    }

    /// Calls `visit` with the contents of the reply at every depth, and then with the reply.
    pub(crate) fn walk(&mut self, visit: &mut dyn FnMut(&mut Reply)) {
        for item in self.items() {
            item.walk(visit);
        }
        visit(self);
    }

    /// Returns the strings and doubles at every depth, in order.
    pub(crate) fn strings(&mut self) -> Vec<Vec<u8>> {
        let mut strings = Vec::new();
        self.walk(&mut |reply| {
            if let Reply::Bytes(bytes) | Reply::Double(bytes) = reply {
                strings.push(bytes.clone());
            }
        });
        strings
    }

    /// Sorts the items of an aggregate in groups of `width`, such as 2 for names and values.
    pub(crate) fn sort(&mut self, width: usize) {
        let mut groups: Vec<_> = self.items().chunks(width).map(<[Reply]>::to_vec).collect();
        groups.sort();
        self.items().clone_from_slice(&groups.concat());
    }
}

impl fmt::Display for Reply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let joined = |items: &[Reply]| items.iter().map(Reply::to_string).collect::<Vec<_>>().join(" ");
        match self {
            Reply::Null => f.write_str("nil"),
            Reply::NullArray => f.write_str("[nil array]"),
            Reply::Status(text) => write!(f, "+{text}"),
            Reply::Error(text) => write!(f, "-{text}"),
            Reply::Integer(number) => write!(f, ":{number}"),
            Reply::Double(text) => write!(f, ",{}", text.escape_ascii()),
            Reply::Bytes(bytes) => write!(f, "{}", bytes.escape_ascii()),
            Reply::Array(items) => write!(f, "[{}]", joined(items)),
            Reply::Set(items) => write!(f, "~[{}]", joined(items)),
            Reply::Map(items) => write!(f, "{{{}}}", joined(items)),
        }
    }
}
