//! Content negotiation between JSON and CBOR, using `Content-Type` and `Accept` (RFC 9110, section 12.5.1). Raw values
//! are not negotiated: they are returned as stored.

use super::body::Format;
use super::code::{BAD_HEADER, NOT_ACCEPTABLE, UNSUPPORTED_MEDIA_TYPE};
use super::headers::{FieldValue, Header, Headers};
use super::problem::Problem;

/// Returns the format of a batch body. The default is JSON.
pub(crate) fn body_format(content_type: Option<FieldValue<'_>>) -> Result<Format, Problem> {
    let Some(value) = content_type.filter(|value| *value != Format::Json.content_type()) else {
        return Ok(Format::Json);
    };
    let (media_type, mut parameters) = split(value.to_str().unwrap_or_default());
    let utf8 = parameters.all(|(name, value)| !name.eq_ignore_ascii_case("charset") || is_utf8(value));

    match [Format::Json, Format::Cbor].into_iter().find(|format| media_type.eq_ignore_ascii_case(format.content_type()))
    {
        Some(format) if utf8 => Ok(format),
        _ => {
            // Quote only the start of the untrusted header.
            let found: String = String::from_utf8_lossy(value.as_bytes()).chars().take(64).collect();
            let detail = format!(
                "expected application/json in UTF-8 or application/cbor, found `{found}`: set the Content-Type \
                 header (curl -H 'Content-Type: application/json')"
            );
            Err(Problem::new(UNSUPPORTED_MEDIA_TYPE, detail))
        }
    }
}

/// Returns the format of an import file. The default is newline-delimited JSON.
pub(crate) fn sequence_body_format(headers: &Headers<'_>) -> Result<Format, Problem> {
    let Some(value) = headers.get(Header::ContentType) else { return Ok(Format::Json) };
    let (media_type, mut parameters) = split(value.to_str().unwrap_or_default());
    let utf8 = parameters.all(|(name, value)| !name.eq_ignore_ascii_case("charset") || is_utf8(value));
    let format = [Format::Json, Format::Cbor].into_iter().find(|format| {
        [format.sequence_type(), format.content_type()].iter().any(|name| name.eq_ignore_ascii_case(media_type))
    });

    match format {
        Some(format) if utf8 => Ok(format),
        _ => {
            let detail = "expected application/x-ndjson in UTF-8 or application/cbor-seq: set the Content-Type header \
                          (curl -H 'Content-Type: application/x-ndjson')";
            Err(Problem::new(UNSUPPORTED_MEDIA_TYPE, detail))
        }
    }
}

fn is_utf8(charset: &str) -> bool {
    charset.trim_matches('"').eq_ignore_ascii_case("utf-8")
}

/// Returns the response format that `Accept` prefers, or `default` if it has no preference.
pub(crate) fn response_format(headers: &Headers<'_>, default: Format) -> Result<Format, Problem> {
    let formats = [Format::Json, Format::Cbor].map(Format::content_type);
    let Some([json, cbor]) = qualities(headers, formats)? else { return Ok(default) };
    preferred(json, cbor, default).ok_or_else(|| {
        Problem::new(
            NOT_ACCEPTABLE,
            "this route responds only with application/json or \
             application/cbor",
        )
    })
}

/// Returns the format of an export. `application/json` and `application/cbor` select the corresponding sequence format.
pub(crate) fn sequence_format(headers: &Headers<'_>) -> Result<Format, Problem> {
    let json = Format::Json;
    let cbor = Format::Cbor;
    let names = [json.sequence_type(), json.content_type(), cbor.sequence_type(), cbor.content_type()];
    let Some([lines, json, sequence, cbor]) = qualities(headers, names)? else { return Ok(Format::Json) };
    preferred(lines.max(json), sequence.max(cbor), Format::Json).ok_or_else(|| {
        Problem::new(NOT_ACCEPTABLE, "this route responds only with application/x-ndjson or application/cbor-seq")
    })
}

/// Returns the format with the higher quality value, or `None` if neither is acceptable.
fn preferred(json: f32, cbor: f32, default: Format) -> Option<Format> {
    if json.max(cbor) <= 0.0 {
        return None;
    }
    Some(match json.total_cmp(&cbor) {
        std::cmp::Ordering::Greater => Format::Json,
        std::cmp::Ordering::Less => Format::Cbor,
        std::cmp::Ordering::Equal => default,
    })
}

/// Checks that the client accepts `media_type`, the only type that the route produces.
pub(crate) fn check_accepts(headers: &Headers<'_>, media_type: &'static str) -> Result<(), Problem> {
    match qualities(headers, [media_type])? {
        Some([quality]) if quality <= 0.0 => {
            Err(Problem::new(NOT_ACCEPTABLE, format!("this route responds only with {media_type}")))
        }
        _ => Ok(()),
    }
}

/// Returns the quality value of each media type, or `None` if the request has no `Accept` header.
fn qualities<const N: usize>(headers: &Headers<'_>, media_types: [&str; N]) -> Result<Option<[f32; N]>, Problem> {
    let Some(first) = headers.get(Header::Accept) else { return Ok(None) };

    // Most clients accept everything, or name exactly one type.
    let is_named = media_types.map(|media_type| first == "*/*" || first == media_type);
    if is_named.contains(&true) && !headers.is_repeated(Header::Accept) {
        return Ok(Some(is_named.map(f32::from)));
    }

    let mut preferences = [Preference::default(); N];
    for line in headers.get_all(Header::Accept) {
        for range in line.to_str().unwrap_or_default().split(',') {
            let (media_range, parameters) = split(range);
            let quality = quality(parameters)?;
            for (preference, media_type) in preferences.iter_mut().zip(media_types) {
                preference.consider(media_range, media_type, quality);
            }
        }
    }
    Ok(Some(preferences.map(|preference| preference.quality)))
}

/// A client's preference for one media type: the quality value of the most specific matching media range.
#[derive(Clone, Copy, Debug, Default)]
struct Preference {
    specificity: u8,
    quality: f32,
}

impl Preference {
    fn consider(&mut self, media_range: &str, media_type: &str, quality: f32) {
        let matches_main_type = || match (media_range.split_once('/'), media_type.split_once('/')) {
            (Some((range_type, "*")), Some((main_type, _))) => range_type.eq_ignore_ascii_case(main_type),
            _ => false,
        };
        let specificity = match media_range {
            "*/*" => 1,
            _ if matches_main_type() => 2,
            _ if media_range.eq_ignore_ascii_case(media_type) => 3,
            _ => return,
        };

        if specificity >= self.specificity {
            *self = Preference { specificity, quality };
        }
    }
}

fn quality<'a>(mut parameters: impl Iterator<Item = (&'a str, &'a str)>) -> Result<f32, Problem> {
    let Some((_, text)) = parameters.find(|(name, _)| name.eq_ignore_ascii_case("q")) else { return Ok(1.0) };
    match text.parse::<f32>() {
        Ok(quality) if (0.0..=1.0).contains(&quality) => Ok(quality),
        _ => Err(Problem::new(BAD_HEADER, "a quality value in Accept must be a number from 0 to 1")),
    }
}

/// Splits a media type or range from its parameters.
fn split(text: &str) -> (&str, impl Iterator<Item = (&str, &str)>) {
    let (media_type, parameters) = text.split_once(';').unwrap_or((text, ""));
    let pairs = parameters.split(';').filter_map(|parameter| parameter.trim().split_once('='));
    (media_type.trim(), pairs)
}
