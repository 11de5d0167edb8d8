//! Validation of peer URLs before any request, with the errors of Go's client (`types.NewURLs` over
//! `url.Parse`).

use anyhow::{Context as _, anyhow, bail};
use mainstay_cli::quote::quote;
use mainstay_types::url::{Scheme, UrlError, split_authority, split_host_port};

/// Checks a list of URLs separated by commas.
///
/// # Errors
/// The error of Go's client for the first invalid URL.
pub(crate) fn check(urls: &str) -> anyhow::Result<()> {
    urls.split(',').map(str::trim).try_for_each(check_one)
}

fn check_one(url: &str) -> anyhow::Result<()> {
    let parsed = parse(url).map_err(|why| anyhow!("parse {}: {why}", quote(url.as_bytes())))?;
    let error = match Scheme::from_name(&parsed.scheme) {
        None => UrlError::Scheme,
        Some(scheme) if scheme.is_socket() => return Ok(()),
        Some(_) if split_host_port(parsed.host).is_none() => UrlError::HostPort,
        Some(_) if !parsed.path.is_empty() => UrlError::Path,
        Some(_) => return Ok(()),
    };
    Err(error(url.to_owned()).into())
}

/// Scheme, host and path of a URL.
struct Parsed<'a> {
    /// In lower case.
    scheme: String,
    host: &'a str,
    path: &'a str,
}

fn parse(url: &str) -> anyhow::Result<Parsed<'_>> {
    let url = url.split_once('#').map_or(url, |(url, _)| url);
    if url.bytes().any(|b| b.is_ascii_control()) {
        bail!("net/url: invalid control character in URL");
    }
    let (scheme, rest) = split_scheme(url)?;
    let scheme = scheme.to_ascii_lowercase();
    let rest = rest.split_once('?').map_or(rest, |(rest, _)| rest);
    if !rest.starts_with('/') {
        if !scheme.is_empty() {
            // A URL without slashes is opaque: it has neither host nor path.
            return Ok(Parsed { scheme, host: "", path: "" });
        }
        if rest.split('/').next().is_some_and(|first| first.contains(':')) {
            bail!("first path segment in URL cannot contain colon");
        }
    }
    let authority =
        rest.strip_prefix("//").filter(|_| !scheme.is_empty() || !rest.starts_with("///"));
    let Some(authority) = authority else { return Ok(Parsed { scheme, host: "", path: rest }) };
    let (_, host, path) = split_authority(authority);
    check_host(host)?;
    Ok(Parsed { scheme, host, path })
}

/// Returns the scheme, which may be empty, and the text behind it.
fn split_scheme(url: &str) -> anyhow::Result<(&str, &str)> {
    for (at, c) in url.char_indices() {
        match c {
            'a'..='z' | 'A'..='Z' => {}
            '0'..='9' | '+' | '-' | '.' if at > 0 => {}
            ':' if at == 0 => bail!("missing protocol scheme"),
            ':' => return Ok((&url[..at], &url[at + 1..])),
            _ => return Ok(("", url)),
        }
    }
    Ok(("", url))
}

fn check_host(host: &str) -> anyhow::Result<()> {
    let port = if host.starts_with('[') {
        let end = host.rfind(']').context("missing ']' in host")?;
        &host[end + 1..]
    } else {
        host.rfind(':').map_or("", |at| &host[at..])
    };
    let digits = port.strip_prefix(':').unwrap_or(port);
    if digits.len() + 1 < port.len() || !digits.bytes().all(|b| b.is_ascii_digit()) {
        bail!("invalid port {} after host", quote(port.as_bytes()));
    }
    match host.chars().find(|c| *c == ' ' || (c.is_ascii() && "<>\"\\^`{|}".contains(*c))) {
        Some(c) => {
            let sign = quote(c.to_string().as_bytes());
            Err(anyhow!("invalid character {sign} in host name"))
        }
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::check;

    #[test]
    fn urls_are_refused_in_gos_words() {
        for good in [
            "http://a:1",
            "https://[::1]:2380,http://b:2",
            "unix:///tmp/s",
            "unixs://x:1",
            "HTTP://a:1",
            "http://a:",
            " http://a:1 ,http://u:p@b:1?x",
        ] {
            check(good).expect(good);
        }
        for (bad, why) in [
            (
                "127.0.0.1:1",
                "parse \"127.0.0.1:1\": first path segment in URL cannot contain colon",
            ),
            (":1", "parse \":1\": missing protocol scheme"),
            ("http://a:x", "parse \"http://a:x\": invalid port \":x\" after host"),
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
            assert_eq!(check(bad).expect_err(bad).to_string(), why, "{bad:?}");
        }
    }
}
