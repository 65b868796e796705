//! Parses RESP replies that kvd itself encoded, so that a node can merge the replies of several partitions.
//!
//! Do not use this module for untrusted input: its functions panic unless the buffer starts with a complete reply.

use bytes::{Buf as _, Bytes};

use crate::number;

/// The first line of a reply.
struct Head {
    kind: u8,
    /// The integer on the line, or `None` if the line does not contain an integer.
    number: Option<i64>,
    /// The length of the line in bytes, including CRLF.
    len: usize,
}

fn head(answers: &[u8]) -> Head {
    let end = answers.windows(2).position(|pair| pair == b"\r\n").expect("a reply starts with a line");
    Head { kind: answers[0], number: number::integer(&answers[1..end]), len: end + 2 }
}

impl Head {
    /// Returns the number of bytes or elements that follow, or `None` for a null reply.
    fn count(&self) -> Option<usize> {
        self.number?.try_into().ok()
    }
}

/// Removes and returns the first reply, including its nested elements.
pub fn take(answers: &mut Bytes) -> Bytes {
    let mut len = 0;
    let mut missing = 1;
    while missing > 0 {
        let head = head(&answers[len..]);
        len += head.len;
        missing -= 1;
        match (head.kind, head.count()) {
            (b'$' | b'=', Some(bytes)) => len += bytes + 2,
            (b'*' | b'~', Some(elements)) => missing += elements,
            (b'%', Some(pairs)) => missing += 2 * pairs,
            _ => {}
        }
    }
    answers.split_to(len)
}

/// Consumes an array header and returns the number of elements. Leaves any other reply unchanged and returns `None`.
pub fn open(answer: &mut Bytes) -> Option<usize> {
    let head = head(answer);
    if head.kind != b'*' {
        return None;
    }

    let count = head.count()?;
    answer.advance(head.len);
    Some(count)
}

/// Returns the value of an integer reply.
pub fn integer(answer: &[u8]) -> Option<i64> {
    let head = head(answer);
    if head.kind == b':' { head.number } else { None }
}

/// Returns the contents of a bulk string reply.
pub fn bulk(answer: &[u8]) -> Option<&[u8]> {
    let head = head(answer);
    if head.kind != b'$' {
        return None;
    }
    head.count().map(|bytes| &answer[head.len..head.len + bytes])
}

/// Returns the message of an error reply.
pub fn refusal(answer: &[u8]) -> Option<String> {
    answer.starts_with(b"-").then(|| String::from_utf8_lossy(&answer[1..head(answer).len - 2]).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_of_every_type_are_split_correctly() {
        let replies = [
            "+OK\r\n",
            "-ERR 3\r\n",
            ":3\r\n",
            "$4\r\n\r\n*1\r\n",
            "$0\r\n\r\n",
            "$-1\r\n",
            "*-1\r\n",
            "_\r\n",
            "=6\r\ntxt:hi\r\n",
            "*3\r\n*0\r\n%1\r\n#t\r\n~1\r\n,1.5\r\n(7\r\n",
        ];

        let mut buffer = Bytes::from(replies.concat());
        assert_eq!(replies.map(|_| take(&mut buffer)), replies);
        assert_eq!(replies.map(|reply| open(&mut Bytes::from(reply))).iter().flatten().collect::<Vec<_>>(), [&3]);

        assert_eq!(
            (integer(b":3\r\n"), integer(b"$3\r\nabc\r\n"), bulk(b"$1\r\na\r\n")),
            (Some(3), None, Some(&b"a"[..]))
        );
        assert_eq!((refusal(b"-ERR 3\r\n").as_deref(), refusal(b":3\r\n")), (Some("ERR 3"), None));
    }
}
