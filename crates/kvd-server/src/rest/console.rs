//! Serves the web console. `build.rs` compresses its files from `console/web` and embeds them in the binary.

use bytes::Bytes;
use http::header::{CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, ETAG, LOCATION, VARY};
use http::{Response, StatusCode};
use kvd_config::Config;
use kvd_rest::console::{ConsoleRequest, REDIRECT_TARGET};
use kvd_rest::headers::{FieldValue, Header, Headers};
use kvd_rest::problem::Problem;
use kvd_rest::request::RequestHead;

struct File {
    name: &'static str,
    content_type: &'static str,
    etag: &'static str,
    gzip: &'static [u8],
}

static FILES: &[File] = include!(concat!(env!("OUT_DIR"), "/console_files.rs"));

/// The headers of every response. The policy allows only the console's own scripts and styles, forbids framing, and
/// makes the browser reject any attempt to turn a string into markup.
const SECURITY_HEADERS: [(&str, &str); 4] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src blob:; connect-src 'self'; base-uri 'none'; \
         form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'",
    ),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "no-referrer"),
    ("cross-origin-opener-policy", "same-origin"),
];

/// The lengths of the fields around the DEFLATE stream in a gzip file that has no optional fields (RFC 1952).
const GZIP_HEADER_BYTES: usize = 10;
const GZIP_TRAILER_BYTES: usize = 8;

/// Responds with a file of the console, or with a redirect to its page.
pub(super) fn serve(
    config: &Config,
    request: ConsoleRequest<'_>,
    head: &RequestHead<'_>,
) -> Result<Response<Bytes>, Problem> {
    if !config.console {
        return Err(Problem::console_disabled());
    }

    let builder =
        SECURITY_HEADERS.iter().fold(Response::builder(), |builder, (name, value)| builder.header(*name, *value));
    let response = match request {
        ConsoleRequest::Redirect => {
            builder.status(StatusCode::FOUND).header(LOCATION, REDIRECT_TARGET).body(Bytes::new())
        }
        ConsoleRequest::File(name) => {
            let file = FILES.iter().find(|file| file.name == name).ok_or_else(Problem::no_console_file)?;
            let builder = builder.header(ETAG, file.etag).header(VARY, "accept-encoding");
            if list_items(&head.headers, Header::IfNoneMatch).any(|etag| etag == file.etag) {
                builder.status(StatusCode::NOT_MODIFIED).body(Bytes::new())
            } else {
                let (builder, body) = if accepts_gzip(&head.headers) {
                    (builder.header(CONTENT_ENCODING, "gzip"), Bytes::from_static(file.gzip))
                } else {
                    (builder, file.decompressed())
                };
                builder.header(CONTENT_TYPE, file.content_type).header(CONTENT_LENGTH, body.len()).body(body)
            }
        }
    };
    Ok(response.expect("the headers are valid constants"))
}

impl File {
    fn decompressed(&self) -> Bytes {
        let stream = &self.gzip[GZIP_HEADER_BYTES..self.gzip.len() - GZIP_TRAILER_BYTES];
        miniz_oxide::inflate::decompress_to_vec(stream).expect("build.rs wrote a valid stream").into()
    }
}

/// Returns whether `Accept-Encoding` lists gzip with a weight above zero.
fn accepts_gzip(headers: &Headers<'_>) -> bool {
    list_items(headers, Header::AcceptEncoding).any(|item| {
        let (coding, weight) = item.split_once(';').unwrap_or((item, "q=1"));
        coding.trim().eq_ignore_ascii_case("gzip") && weight.bytes().any(|byte| matches!(byte, b'1'..=b'9'))
    })
}

/// Returns the items of a comma-separated header.
fn list_items<'a>(headers: &Headers<'a>, name: Header) -> impl Iterator<Item = &'a str> {
    headers.get_all(name).filter_map(FieldValue::to_str).flat_map(|list| list.split(',')).map(str::trim)
}
