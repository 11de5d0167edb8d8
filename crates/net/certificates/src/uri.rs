//! Host of a URI, for name constraints.
//!
//! Go refuses a certificate if its `net/url` cannot parse a URI in it. This parser refuses the same
//! URIs, and also those with escapes in the host.

/// Returns the host and port of a URI. Returns an empty text if the URI has no host, and `None` if
/// it is invalid.
pub(crate) fn host(uri: &str) -> Option<String> {
    let (uri, fragment) = uri.split_once('#').unwrap_or((uri, ""));
    if uri.bytes().any(|byte| byte < b' ' || byte == 0x7f) || !is_escaped(fragment) {
        return None;
    }
    let (scheme, rest) = scheme(uri)?;
    let rest = rest.split_once('?').map_or(rest, |(rest, _)| rest);
    if !rest.starts_with('/') {
        let first = rest.split('/').next().unwrap_or_default();
        let is_fine = !scheme.is_empty() || (!first.contains(':') && is_escaped(rest));
        return is_fine.then(String::new);
    }
    let is_path = scheme.is_empty() && rest.starts_with("///");
    let Some(rest) = rest.strip_prefix("//").filter(|_| !is_path) else {
        return is_escaped(rest).then(String::new);
    };
    let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    let (user, host) = authority.rsplit_once('@').unwrap_or(("", authority));
    let is_whole = is_user(user) && is_escaped(path) && is_host(scheme, host);
    is_whole.then(|| host.to_owned())
}

/// Returns the scheme, or an empty text if there is none, and the rest of the URI.
fn scheme(uri: &str) -> Option<(&str, &str)> {
    let is_part = |byte: u8| byte.is_ascii_alphanumeric() || b"+-.".contains(&byte);
    match uri.bytes().position(|byte| !is_part(byte)) {
        Some(0) if uri.starts_with(':') => None,
        Some(end) if uri.as_bytes()[end] == b':' && uri.as_bytes()[0].is_ascii_alphabetic() => {
            Some((&uri[..end], &uri[end + 1..]))
        }
        _ => Some(("", uri)),
    }
}

/// Returns whether every `%` is followed by two hexadecimal digits.
fn is_escaped(text: &str) -> bool {
    let digits =
        |part: &str| part.len() >= 2 && part.as_bytes()[..2].iter().all(u8::is_ascii_hexdigit);
    text.split('%').skip(1).all(digits)
}

fn is_user(user: &str) -> bool {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-._:~!$&'()*+,;=%@".contains(&byte);
    user.bytes().all(allowed) && is_escaped(user)
}

fn is_host(scheme: &str, host: &str) -> bool {
    let is_port = |port: &str| {
        let digits = port.strip_prefix(':');
        port.is_empty() || digits.is_some_and(|digits| digits.bytes().all(|b| b.is_ascii_digit()))
    };
    if let Some(literal) = host.strip_prefix('[') {
        let Some((address, port)) = literal.rsplit_once(']') else { return false };
        return address.parse::<std::net::Ipv6Addr>().is_ok() && is_port(port);
    }
    let allowed =
        |byte: u8| byte.is_ascii_alphanumeric() || b"-._~!$&'()*+,;=:]<>\"".contains(&byte);
    let is_web = ["http", "https"].iter().any(|web| scheme.eq_ignore_ascii_case(web));
    let colon = if is_web { host.find(':') } else { host.rfind(':') };
    host.bytes().all(allowed) && colon.is_none_or(|colon| is_port(&host[colon..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_of_uris_are_found() {
        let host = |uri| host(uri).unwrap_or_else(|| "none".to_owned());
        assert_eq!(host("spiffe://cluster.local/ns/a/sa/b"), "cluster.local");
        assert_eq!(host("https://u:p@a.example:443/x?y#z"), "a.example:443");
        assert_eq!(host("https://[::1]:443"), "[::1]:443");
        assert_eq!(host("urn:uuid:1234"), "");
        assert_eq!(host("/path"), "");
        for wrong in
            [":x", "a b:c/d", "https://a:b/", "https://a%41/", "x://a/%zz", "x://[1.2.3.4]/"]
        {
            assert_eq!(host(wrong), "none", "{wrong}");
        }
    }
}
