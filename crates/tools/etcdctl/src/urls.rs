//! Validates peer URLs before a request is sent. The error messages match the Go client's
//! (`types.NewURLs`, which calls `url.Parse`).

use anyhow::{Context as _, anyhow, bail};
use mainstay_cli::quote::quote;
use mainstay_types::url::{
    AuthorityParts, ParseUrlError, Scheme, split_authority, split_host_port,
};

/// Validates a comma-separated list of peer URLs.
///
/// # Errors
/// Returns the error that the Go client would report for the first invalid URL.
pub(crate) fn validate_peer_urls(urls: &str) -> anyhow::Result<()> {
    for url in urls.split(',') {
        validate_peer_url(url.trim())?;
    }
    Ok(())
}

fn validate_peer_url(url: &str) -> anyhow::Result<()> {
    let parts =
        parse_url(url).map_err(|reason| anyhow!("parse {}: {reason}", quote(url.as_bytes())))?;
    let make_error = match Scheme::from_name(&parts.scheme) {
        None => ParseUrlError::Scheme,
        Some(scheme) if scheme.is_socket() => return Ok(()),
        Some(_) if split_host_port(parts.host).is_none() => ParseUrlError::HostPort,
        Some(_) if !parts.path.is_empty() => ParseUrlError::Path,
        Some(_) => return Ok(()),
    };
    Err(make_error(url.to_owned()).into())
}

/// Scheme, host and path of a URL.
struct UrlParts<'a> {
    /// The scheme, converted to lowercase.
    scheme: String,
    host: &'a str,
    path: &'a str,
}

fn parse_url(url: &str) -> anyhow::Result<UrlParts<'_>> {
    let url = url.split_once('#').map_or(url, |(url, _)| url);
    if url.bytes().any(|byte| byte.is_ascii_control()) {
        bail!("net/url: invalid control character in URL");
    }

    let (scheme, remainder) = split_scheme(url)?;
    let scheme = scheme.to_ascii_lowercase();
    let remainder = remainder.split_once('?').map_or(remainder, |(remainder, _)| remainder);
    if !remainder.starts_with('/') {
        if !scheme.is_empty() {
            // A URL without slashes is opaque: it has neither host nor path.
            return Ok(UrlParts { scheme, host: "", path: "" });
        }
        if remainder.split('/').next().is_some_and(|segment| segment.contains(':')) {
            bail!("first path segment in URL cannot contain colon");
        }
    }

    let authority = remainder
        .strip_prefix("//")
        .filter(|_| !scheme.is_empty() || !remainder.starts_with("///"));
    let Some(authority) = authority else {
        return Ok(UrlParts { scheme, host: "", path: remainder });
    };
    let AuthorityParts { host_port: host, suffix: path, .. } = split_authority(authority);
    validate_host(host)?;
    Ok(UrlParts { scheme, host, path })
}

/// Splits a URL into its scheme, which may be empty, and the remainder.
fn split_scheme(url: &str) -> anyhow::Result<(&str, &str)> {
    for (index, character) in url.char_indices() {
        match character {
            'a'..='z' | 'A'..='Z' => {}
            '0'..='9' | '+' | '-' | '.' if index > 0 => {}
            ':' if index == 0 => bail!("missing protocol scheme"),
            ':' => return Ok((&url[..index], &url[index + 1..])),
            _ => return Ok(("", url)),
        }
    }
    Ok(("", url))
}

fn validate_host(host: &str) -> anyhow::Result<()> {
    let port = if host.starts_with('[') {
        let bracket_index = host.rfind(']').context("missing ']' in host")?;
        &host[bracket_index + 1..]
    } else {
        host.rfind(':').map_or("", |index| &host[index..])
    };
    let is_valid_port = match port.strip_prefix(':') {
        Some(digits) => digits.bytes().all(|byte| byte.is_ascii_digit()),
        None => port.is_empty(),
    };
    if !is_valid_port {
        bail!("invalid port {} after host", quote(port.as_bytes()));
    }

    match host.chars().find(|character| {
        *character == ' ' || (character.is_ascii() && "<>\"\\^`{|}".contains(*character))
    }) {
        Some(character) => {
            let quoted_char = quote(character.to_string().as_bytes());
            Err(anyhow!("invalid character {quoted_char} in host name"))
        }
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::validate_peer_urls;

    #[test]
    fn valid_peer_urls_are_accepted() {
        for valid_urls in [
            "http://a:1",
            "https://[::1]:2380,http://b:2",
            "unix:///tmp/s",
            "unixs://x:1",
            "HTTP://a:1",
            "http://a:",
            " http://a:1 ,http://u:p@b:1?x",
        ] {
            validate_peer_urls(valid_urls).expect(valid_urls);
        }
    }

    #[test]
    fn invalid_peer_urls_are_rejected_with_go_client_messages() {
        for (invalid_urls, expected_message) in [
            (
                "127.0.0.1:1",
                "parse \"127.0.0.1:1\": first path segment in URL cannot contain colon",
            ),
            (":1", "parse \":1\": missing protocol scheme"),
            ("http://a:x", "parse \"http://a:x\": invalid port \":x\" after host"),
            ("http://[::1]80", "parse \"http://[::1]80\": invalid port \"80\" after host"),
            ("http://[::1", "parse \"http://[::1\": missing ']' in host"),
            ("http://a b:1", "parse \"http://a b:1\": invalid character \" \" in host name"),
            (
                "http://a\u{1}:1",
                "parse \"http://a\\x01:1\": net/url: invalid control character in URL",
            ),
            ("http://a:1/path", "URL must not contain a path: http://a:1/path"),
            ("http://a", "URL address does not have the form \"host:port\": http://a"),
            ("http://::1:1", "URL address does not have the form \"host:port\": http://::1:1"),
            ("http:a:1", "URL address does not have the form \"host:port\": http:a:1"),
            ("localhost:1", "URL scheme must be http, https, unix, or unixs: localhost:1"),
            ("ftp://a:1", "URL scheme must be http, https, unix, or unixs: ftp://a:1"),
            ("", "URL scheme must be http, https, unix, or unixs: "),
            ("a", "URL scheme must be http, https, unix, or unixs: a"),
            ("http://a:1,", "URL scheme must be http, https, unix, or unixs: "),
        ] {
            assert_eq!(
                validate_peer_urls(invalid_urls).expect_err(invalid_urls).to_string(),
                expected_message,
                "{invalid_urls:?}"
            );
        }
    }
}
