//! Tests the RESP request parser. The result must not depend on how the input is split, invalid input must produce
//! Redis's errors, and no input may cause a panic.

use bytes::{BufMut, BytesMut};
use kvd_resp::parse::{Parser, ProtocolError, Requests};
use kvd_resp::plain_get;
use kvd_types::Limits;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{Index, select};
use proptest::test_runner::RngSeed;

use crate::support::{bytes, limits, read};

/// Parses `input` and returns each request as a line of text, together with any error.
fn shown(input: &[u8]) -> (Vec<String>, Option<String>) {
    let (requests, error) = read(&[input]);
    let line = |words: &Vec<Vec<u8>>| {
        let words: Vec<_> = words.iter().map(|word| word.escape_ascii().to_string()).collect();
        words.join(" ")
    };
    (requests.iter().map(line).collect(), error.map(|error| error.to_string()))
}

#[test]
fn array_and_inline_requests_can_be_pipelined() {
    let (requests, error) = shown(
        b"*2\r\n$3\r\nGET\r\n$1\r\na\r\n*1\r\n$4\r\nPING\r\nSET \"a b\" 'c' \"\\x00\"\r\n\r\n\n*0\r\n*-1\r\nPING\n\
          *3\r\n$3\r\nSET\r\n$0\r\n\r\n$2\r\n\r\n\r\n",
    );
    assert_eq!(requests, ["GET a", "PING", r"SET a b c \x00", "PING", r"SET  \r\n"]);
    assert_eq!(error, None);
}

#[test]
fn malformed_input_returns_redis_error_after_earlier_requests() {
    for (bytes, error) in [
        (&b"*1\r\n+PING\r\n"[..], "expected '$', got '+'"),
        (b"*1\r\n$-1\r\n", "invalid bulk length"),
        (b"*1\r\n$536870913\r\n", "invalid bulk length"),
        (b"*1\r\n$x\r\n", "invalid bulk length"),
        (b"*1\r\n$+1\r\n", "invalid bulk length"),
        (b"*1\r\n$4\nPING\r\n", "invalid bulk length"),
        (b"*x\r\n", "invalid multibulk length"),
        (b"*67108865\r\n", "invalid multibulk length"),
        (b"*1\r\n$4\r\nPINGxx", "expected CRLF after a bulk string"),
        (b"GET \"a\r\n", "unbalanced quotes in request"),
        (b"GET 'a'b\r\n", "unbalanced quotes in request"),
        (&[b'x'; 70_000], "too big inline request"),
        (&[&b"*1"[..], &[b'0'; 70_000]].concat(), "too big mbulk count string"),
        (&[&b"*1\r\n$"[..], &[b'0'; 70_000]].concat(), "too big bulk count string"),
    ] {
        let (requests, shown) = shown(&[&b"*1\r\n$4\r\nPING\r\n"[..], bytes].concat());
        assert_eq!(
            (requests.len(), shown),
            (1, Some(format!("ERR Protocol error: {error}"))),
            "{}",
            bytes[..9.min(bytes.len())].escape_ascii()
        );
    }
}

#[test]
fn http_and_tls_are_detected() {
    for bytes in [
        &b"\x16\x03\x01\x02\x00\x01"[..],
        b"GET / HTTP/1.1\r\n",
        b"POST /x HTTP/1.1\r\n",
        b"Host: localhost:6679\r\n",
        b"PRI * HTTP/2.0\r\n",
    ] {
        assert_eq!(read(&[bytes]), (vec![], Some(ProtocolError::OtherProtocol)));
    }
}

#[test]
fn large_value_reports_its_announced_and_its_received_size() {
    let mut parser = Parser::new(&Limits::DEFAULT);
    assert_eq!(parser.parse(b"*3\r\n$3\r\nSET\r\n$1\r\na\r\n$67108864\r\n", 1), Ok(true));

    let mut received = 0;
    for until in [1, 600_000, 3_000_000, 64 << 20] {
        assert_eq!(parser.announced_large_bytes(), 64 << 20);
        while received < until {
            let mut rest = parser.large().expect("the value is still incomplete");
            let len = rest.remaining_mut().min(until - received);
            rest.put_bytes(b'x', len);
            received += len;
        }
        let counted = parser.kept_bytes();
        assert!((until..until + 1_000).contains(&counted), "{counted} for {until}");
    }
}

#[test]
fn large_value_uses_at_most_16_times_the_received_bytes() {
    for len in [100_000, 1 << 20, (1 << 20) + 1, 2 << 20, 64 << 20] {
        let mut parser = Parser::new(&Limits::DEFAULT);
        assert_eq!(parser.parse(format!("*1\r\n${len}\r\n").as_bytes(), 1), Ok(true));
        for received in (4 << 10..len.min(3 << 20)).step_by(4 << 10) {
            parser.large().expect("the value is still incomplete").put_bytes(b'x', 4 << 10);
            assert!(parser.kept_bytes() <= 16 * received, "{} for {received} of {len}", parser.kept_bytes());
        }
    }
}

#[test]
fn a_request_above_a_limit_is_reported_once_and_can_be_skipped() {
    let request = |count: usize, len: usize| {
        format!("*{count}\r\n{}", format!("${len}\r\n{}\r\n", "x".repeat(len)).repeat(count))
    };

    for (oversized, limit) in [
        (request(2, 100_001), "limits.value_bytes_max"),
        (request(4, 90_000), "limits.batch_bytes_max"),
        (request(40, 9_000), "limits.batch_bytes_max"),
    ] {
        let mut input = BytesMut::from(format!("PING\r\n{oversized}QUIT\r\n").as_bytes());
        let mut parser = Parser::new(&limits());
        let mut requests = Requests::default();

        let parsed = parser.parse(&input, 10);
        assert!(matches!(&parsed, Err(ProtocolError::TooLarge(text)) if text.contains(limit)), "{parsed:?}");
        parser.take(&mut input, &mut requests);
        assert_eq!((requests.len(), requests.get(0).get(0)), (1, &b"PING"[..]));

        parser.skip();
        assert_eq!(parser.parse(&input, 10), Ok(true));
        parser.take(&mut input, &mut requests);
        assert_eq!((requests.len(), requests.get(0).get(0)), (1, &b"QUIT"[..]));
    }

    assert!(matches!(read(&[b"*4194321\r\n"]).1, Some(ProtocolError::TooLarge(_))));
}

#[test]
fn an_incomplete_request_can_move_to_another_parser() {
    let large = "x".repeat(20_000);
    let request = bytes(&format!("MSET a {large} b {large}"));
    let invalid = [&request[..20_038], b"$x\r\n"].concat();
    let lengths = (0..40).chain(20_020..20_060).chain(request.len() - 5..request.len());

    for received in lengths.map(|len| &request[..len]).chain([&invalid[..]]) {
        let mut parser = Parser::new(&limits());
        let mut input = BytesMut::new();
        let mut parsed = Ok(true);
        for byte in received {
            match parser.large() {
                Some(mut rest) => rest.put_u8(*byte),
                None => input.put_u8(*byte),
            }
            parsed = parser.parse(&input, 1);
        }

        assert_eq!(parsed.is_err(), received == invalid);
        assert!(parser.into_unparsed(&input) == received, "after {} bytes", received.len());
    }
}

#[test]
fn skipped_request_ends_at_the_right_byte() {
    let skipped =
        format!("*5\r\n$4\r\nMSET\r\n$1\r\na\r\n$90000\r\n{}\r\n$1\r\nb\r\n$5\r\n\r\n$1\r\r\n", "x".repeat(90_000));
    let next = bytes("GET a");
    // Vary the offset at which the request is skipped, and the size of the chunks in which the rest arrives.
    for skip_at in [22, 30, 32, 35, 40, 50_000, 90_033, 90_040, 90_048] {
        for piece in [1, 7, 4_096, 200_000] {
            let stream = [skipped.as_bytes(), &next].concat();
            let mut parser = Parser::new(&limits());
            let mut requests = Requests::default();
            let mut input = BytesMut::from(&stream[..skip_at]);
            assert_eq!(parser.parse(&input, 3), Ok(true));
            parser.take(&mut input, &mut requests);
            assert!(parser.announced().is_some());

            parser.skip();
            assert!(parser.announced().is_none() && parser.large().is_none() && parser.kept_bytes() == 0);

            let mut parsed = Vec::new();
            for piece in stream[skip_at..].chunks(piece) {
                input.extend_from_slice(piece);
                assert_eq!(parser.parse(&input, 3), Ok(true), "{skip_at}");
                parser.take(&mut input, &mut requests);
                parsed.extend(requests.iter().map(|request| request.from(0).collect::<Vec<_>>().concat()));
                assert!(input.len() < 100, "skipped bytes are not retained");
            }
            assert_eq!((parsed, input.len(), parser.is_amid_request(&input)), (vec![b"GETa".to_vec()], 0, false));
        }
    }
}

/// Generates an encoded stream of requests together with their arguments.
fn streams() -> impl Strategy<Value = (Vec<u8>, Vec<Vec<Vec<u8>>>)> {
    let word = prop_oneof![
        8 => vec(any::<u8>(), 0..20),
        // Lengths near the threshold at which an argument gets its own allocation.
        1 => (16_380_usize..16_390, any::<u8>()).prop_map(|(len, byte)| vec![byte; len]),
        1 => (60_000_usize..70_000).prop_map(|len| vec![b'\n'; len]),
    ];
    vec(vec(word, 1..4), 0..12).prop_filter("each fits", |requests| fits(requests)).prop_map(|requests| {
        let mut bytes = Vec::new();
        for words in &requests {
            bytes.extend_from_slice(format!("*{}\r\n", words.len()).as_bytes());
            for word in words {
                bytes.extend_from_slice(format!("${}\r\n", word.len()).as_bytes());
                bytes.extend_from_slice(word);
                bytes.extend_from_slice(b"\r\n");
            }
        }
        (bytes, requests)
    })
}

fn fits(requests: &[Vec<Vec<u8>>]) -> bool {
    let bytes = |words: &Vec<Vec<u8>>| words.iter().map(Vec::len).sum::<usize>();
    requests.iter().all(|words| bytes(words) <= limits().batch_bytes_max)
}

/// Splits `bytes` into chunks at the given positions.
fn cut<'b>(bytes: &'b [u8], cuts: &[Index]) -> Vec<&'b [u8]> {
    let mut positions: Vec<_> = cuts.iter().map(|cut| cut.index(bytes.len() + 1)).collect();
    positions.sort_unstable();

    let mut pieces = Vec::new();
    let mut from = 0;
    for position in positions {
        pieces.push(&bytes[from..position]);
        from = position;
    }
    pieces.push(&bytes[from..]);
    pieces
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    fn parsing_is_independent_of_chunking((bytes, requests) in streams(), cuts in vec(any::<Index>(), 0..20)) {
        let (read, error) = read(&cut(&bytes, &cuts));
        prop_assert_eq!(error, None);
        prop_assert!(read == requests);
    }

    #[test]
    fn no_bytes_make_the_parser_panic(
        pieces in vec(prop_oneof![
            vec(any::<u8>(), 0..10),
            select(&["*1\r\n", "*2\r\n", "$4\r\n", "$0\r\n", "\r\n", "PING", "*", "$", "\"", "'", "\\x", "-1", "20000\r\n"][..])
                .prop_map(|text| text.as_bytes().to_vec()),
        ], 0..30),
        cuts in vec(any::<Index>(), 0..10),
    ) {
        let bytes = pieces.concat();
        let (whole, whole_error) = read(&[&bytes[..]]);
        let (parts, parts_error) = read(&cut(&bytes, &cuts));
        prop_assert_eq!(whole, parts);
        prop_assert_eq!(whole_error, parts_error);
    }
}

#[test]
fn every_split_of_a_short_stream_parses_identically() {
    let stream = [bytes("SET a b"), b"PING \"x\"\r\n".to_vec(), bytes("GET a"), b"*0\r\n".to_vec()].concat();
    let whole = read(&[&stream[..]]);
    for first in 0..=stream.len() {
        for second in first..=stream.len() {
            assert_eq!(read(&[&stream[..first], &stream[first..second], &stream[second..]]), whole);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 20_000, rng_seed: RngSeed::Fixed(28), ..ProptestConfig::default() })]

    #[test]
    fn get_fast_path_agrees_with_the_parser(
        name in select(&["GET", "get"][..]),
        key in prop_oneof![vec(select(&b"a\r\n$*0"[..]), 0..12), vec(any::<u8>(), 98..102), vec(Just(b'k'), 998..1002)],
        (at, byte, is_cut) in (any::<Index>(), select(&b"\r\n$*-0129gG"[..]), any::<bool>()),
    ) {
        let mut input = [format!("*2\r\n$3\r\n{name}\r\n${}\r\n", key.len()).as_bytes(), &key, b"\r\n"].concat();
        prop_assert_eq!(plain_get::read(&input), (key.len() < 1_000).then_some((&key[..], input.len())));
        if is_cut {
            prop_assert_eq!(plain_get::read(&input[..at.index(input.len())]), None);
        }
        let at = at.index(input.len().min(24));
        input[at] = byte;
        input.extend_from_slice(b"\r\n\r\n");
        if let Some((key, len)) = plain_get::read(&input) {
            prop_assert_eq!(read(&[&input[..len]]), (vec![vec![name.as_bytes().to_vec(), key.to_vec()]], None));
        }
    }
}
