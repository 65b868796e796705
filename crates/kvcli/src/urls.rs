//! Parses, normalizes and compares comma-separated lists of server URLs.

use std::iter::from_fn;

use kvd_client::{Builder, Client};

/// The prefix of a Unix socket address.
pub(crate) const UNIX: &str = "unix:";

/// Normalizes a URL list: trims whitespace, lowercases schemes, and adds missing schemes.
pub(crate) fn normalize(urls: &str) -> String {
    normalize_with(urls, "http")
}

/// Normalizes a URL list like [`normalize`], but uses `scheme` instead of `http` as the default scheme.
pub(crate) fn normalize_with(urls: &str, scheme: &str) -> String {
    let mut scheme = scheme.to_owned();
    let complete = |url: &str| {
        let url = url.trim();
        match url.split_once("://") {
            Some((written, rest)) => {
                scheme = written.to_lowercase();
                format!("{scheme}://{rest}")
            }
            None if url.is_empty() || url.starts_with(UNIX) => url.to_owned(),
            // An address without a scheme inherits the scheme of the previous address, so that TLS is not dropped
            // unexpectedly.
            None => format!("{scheme}://{url}"),
        }
    };
    each(urls).map(complete).collect::<Vec<_>>().join(",")
}

/// Splits a URL list at commas. A socket path may contain commas, so it extends to the end of the list.
pub(crate) fn each(urls: &str) -> impl Iterator<Item = &str> {
    let mut rest = Some(urls);
    from_fn(move || {
        let urls = rest.take()?;
        match urls.split_once(',') {
            Some((url, others)) if !is_socket(urls) => {
                rest = Some(others);
                Some(url)
            }
            _ => Some(urls),
        }
    })
}

fn is_socket(url: &str) -> bool {
    let url = url.trim_start();
    url.starts_with(UNIX) || url.split_once("://").is_some_and(|(scheme, _)| scheme.eq_ignore_ascii_case("unix"))
}

/// Returns whether every server in `requested` is also in `saved`.
pub(crate) fn are_among(requested: &str, saved: &str) -> bool {
    let saved = normalize(saved);
    let saved: Vec<_> = each(&saved).map(server).collect();
    each(&normalize(requested)).all(|url| saved.contains(&server(url)))
}

/// Returns a canonical form of a URL for comparison, in which `localhost`, `[::1]` and `127.0.0.1` are equal.
fn server(url: &str) -> String {
    let url = url.trim_end_matches('/');
    let Some((scheme, rest)) = url.split_once("://").filter(|_| !is_socket(url)) else { return url.to_owned() };

    // Host names are case-insensitive, and paths are not.
    let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    let authority = authority.to_ascii_lowercase();
    let authority = authority.strip_suffix(":443").filter(|_| scheme == "https").unwrap_or(&authority);
    let loopback_port = ["localhost", "[::1]"]
        .iter()
        .find_map(|name| authority.strip_prefix(name).filter(|port| port.is_empty() || port.starts_with(':')));
    match loopback_port {
        Some(port) => format!("{scheme}://127.0.0.1{port}{path}"),
        None => format!("{scheme}://{authority}{path}"),
    }
}

/// Returns a client builder for the listed servers.
pub(crate) fn client(urls: &str) -> Builder {
    let mut urls = each(urls);
    let first = Client::builder(urls.next().unwrap_or_default());
    urls.fold(first, Builder::or)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commas_separate_addresses_except_in_socket_paths() {
        for (typed, urls) in [
            ("a:1", &["http://a:1"][..]),
            ("a:1, HTTP://b:2 ,[::1]:3", &["http://a:1", "http://b:2", "http://[::1]:3"]),
            ("https://a:1,b:2,http://c:3,d:4", &["https://a:1", "https://b:2", "http://c:3", "http://d:4"]),
            ("unix:/run/a,b:1", &["unix:/run/a,b:1"]),
            (" UNIX:///run/a,b:1", &["unix:///run/a,b:1"]),
            ("a:1,unix:/run/b,c", &["http://a:1", "unix:/run/b,c"]),
            ("a:1,", &["http://a:1", ""]),
            ("", &[""]),
        ] {
            assert_eq!(each(&normalize(typed)).collect::<Vec<_>>(), urls, "{typed}");
        }

        assert!(client("http://a:1,http://b:2").build().is_ok());
        let error = client(&normalize("a:1,b")).build().unwrap_err().to_string();
        assert!(error.starts_with("cannot use `http://b` as"), "{error}");
    }

    #[test]
    fn cluster_login_applies_to_each_member() {
        let saved = "https://a:1,https://localhost:2/,https://localhost/kvd";
        for (requested, expected) in [
            ("https://a:1", true),
            ("https://127.0.0.1:2,a:1", true),
            ("https://A:1", true),
            ("https://127.0.0.1/kvd/", true),
            ("https://localhost:443/kvd", true),
            ("https://localhost/KVD", false),
            ("https://a:1/kvd", false),
            ("http://a:1", false),
            ("https://a:1,https://b:1", false),
        ] {
            assert_eq!(are_among(requested, saved), expected, "{requested}");
        }
    }
}
