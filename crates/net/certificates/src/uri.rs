//! Extracts the host of a URI, for name constraints.
//!
//! Go rejects a certificate that contains a URI that `net/url` cannot parse. This parser rejects
//! the same URIs, and also those with a percent-encoded host.

/// Returns the host and port of a URI, an empty string if it has no host, or `None` if it is
/// invalid.
pub(crate) fn parse_host(uri: &str) -> Option<String> {
    let (uri, fragment) = uri.split_once('#').unwrap_or((uri, ""));
    if uri.bytes().any(|byte| byte < b' ' || byte == 0x7f) || !has_valid_escapes(fragment) {
        return None;
    }

    let (scheme, rest) = split_scheme(uri)?;
    let rest = rest.split_once('?').map_or(rest, |(rest, _)| rest);
    if !rest.starts_with('/') {
        let first_segment = rest.split('/').next().unwrap_or_default();
        let is_valid =
            !scheme.is_empty() || (!first_segment.contains(':') && has_valid_escapes(rest));
        return is_valid.then(String::new);
    }

    let is_path = scheme.is_empty() && rest.starts_with("///");
    let Some(rest) = rest.strip_prefix("//").filter(|_| !is_path) else {
        return has_valid_escapes(rest).then(String::new);
    };

    let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    let (user_info, host) = authority.rsplit_once('@').unwrap_or(("", authority));
    let is_valid =
        is_valid_user_info(user_info) && has_valid_escapes(path) && is_valid_host(scheme, host);
    is_valid.then(|| host.to_owned())
}

/// Splits a URI into its scheme, which may be empty, and the remainder.
fn split_scheme(uri: &str) -> Option<(&str, &str)> {
    let is_scheme_char = |byte: u8| byte.is_ascii_alphanumeric() || b"+-.".contains(&byte);
    match uri.bytes().position(|byte| !is_scheme_char(byte)) {
        Some(0) if uri.starts_with(':') => None,
        Some(end) if uri.as_bytes()[end] == b':' && uri.as_bytes()[0].is_ascii_alphabetic() => {
            Some((&uri[..end], &uri[end + 1..]))
        }
        _ => Some(("", uri)),
    }
}

/// Returns whether every `%` is followed by two hexadecimal digits.
fn has_valid_escapes(text: &str) -> bool {
    let starts_with_hex_pair =
        |part: &str| part.len() >= 2 && part.as_bytes()[..2].iter().all(u8::is_ascii_hexdigit);
    text.split('%').skip(1).all(starts_with_hex_pair)
}

fn is_valid_user_info(user_info: &str) -> bool {
    let is_allowed =
        |byte: u8| byte.is_ascii_alphanumeric() || b"-._:~!$&'()*+,;=%@".contains(&byte);
    user_info.bytes().all(is_allowed) && has_valid_escapes(user_info)
}

fn is_valid_host(scheme: &str, host: &str) -> bool {
    let is_valid_port = |port: &str| {
        let digits = port.strip_prefix(':');
        port.is_empty() || digits.is_some_and(|digits| digits.bytes().all(|b| b.is_ascii_digit()))
    };
    if let Some(literal) = host.strip_prefix('[') {
        let Some((address, port)) = literal.rsplit_once(']') else { return false };
        return address.parse::<std::net::Ipv6Addr>().is_ok() && is_valid_port(port);
    }

    let is_allowed =
        |byte: u8| byte.is_ascii_alphanumeric() || b"-._~!$&'()*+,;=:]<>\"".contains(&byte);
    let is_http = ["http", "https"].iter().any(|name| scheme.eq_ignore_ascii_case(name));
    let colon_index = if is_http { host.find(':') } else { host.rfind(':') };
    host.bytes().all(is_allowed)
        && colon_index.is_none_or(|colon_index| is_valid_port(&host[colon_index..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parse_host_extracts_host_and_rejects_invalid_uri() {
        let host_or_none = |uri| parse_host(uri).unwrap_or_else(|| "none".to_owned());
        assert_eq!(host_or_none("spiffe://cluster.local/ns/a/sa/b"), "cluster.local");
        assert_eq!(host_or_none("https://u:p@a.example:443/x?y#z"), "a.example:443");
        assert_eq!(host_or_none("https://[::1]:443"), "[::1]:443");
        assert_eq!(host_or_none("urn:uuid:1234"), "");
        assert_eq!(host_or_none("/path"), "");
        for invalid_uri in
            [":x", "a b:c/d", "https://a:b/", "https://a%41/", "x://a/%zz", "x://[1.2.3.4]/"]
        {
            assert_eq!(host_or_none(invalid_uri), "none", "{invalid_uri}");
        }
    }
}
