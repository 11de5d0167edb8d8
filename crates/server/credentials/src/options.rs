//! Parser for `--auth-token`.

use std::path::PathBuf;
use std::time::Duration;

use crate::jwt::JwtSigningMethod;

/// The kind of token that clients receive when they log in.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TokenKind {
    /// Random tokens, each created by a log entry.
    Simple,
    /// Signed JSON Web Tokens.
    Jwt(JwtOptions),
    /// No tokens, so users cannot log in. User names in client certificates still work.
    None,
}

/// The options of `--auth-token=jwt,...`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JwtOptions {
    /// `sign-method`: the only algorithm that is used and accepted.
    pub(crate) method: JwtSigningMethod,
    /// `pub-key`: path of a PEM file. HS methods do not use its content, but the file must exist.
    pub(crate) public_key_path: Option<PathBuf>,
    /// `priv-key`: path of a PEM file. For HS methods, the file contains the secret itself.
    pub(crate) private_key_path: Option<PathBuf>,
    /// `ttl`: the lifetime of newly issued tokens.
    pub(crate) ttl: Duration,
}

/// Errors in `--auth-token`. Where etcd has the same error, the message matches.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenOptionError {
    /// The token kind is unknown, or the options are invalid. Holds the details that etcd's message
    /// omits.
    #[error("auth: invalid auth options")]
    InvalidOptions(String),
    /// `sign-method` is `none`, which would leave tokens unsigned.
    #[error("unsupported signing method: *jwt.signingMethodNone")]
    Unsigned,
    /// No key is configured, or the file of the required key is empty.
    #[error("auth: missing key data")]
    MissingKey,
    /// The public key does not belong to the private key.
    #[error("auth: public and private keys don't match")]
    KeyMismatch,
    /// The file does not contain a key for this method.
    #[error("{reason}: {}", path.display())]
    InvalidKey {
        /// Why the key is unsuitable.
        reason: &'static str,
        /// Path of the key file.
        path: PathBuf,
    },
}

impl TokenOptionError {
    /// Returns the details that the etcd-compatible message omits, so that they can be logged.
    pub fn detail(&self) -> Option<&str> {
        match self {
            TokenOptionError::InvalidOptions(detail) => Some(detail),
            _ => None,
        }
    }
}

/// etcd's default for `ttl`.
const DEFAULT_TTL: Duration = Duration::from_mins(5);

impl TokenKind {
    /// Parses the value of `--auth-token` as etcd 3.7 does, and also returns the names of unknown
    /// JWT options. `parse_duration` converts a Go duration string to nanoseconds.
    ///
    /// # Errors
    /// Fails if the token kind is unknown, if an option is repeated or not of the form
    /// `NAME=VALUE`, or if the signing method or `ttl` is invalid.
    pub fn parse(
        flag_value: &str,
        parse_duration: impl Fn(&str) -> Option<i64>,
    ) -> Result<(TokenKind, Vec<String>), TokenOptionError> {
        let mut parts = flag_value.split(',');
        let kind = parts.next().unwrap_or_default();

        let mut options: Vec<(&str, &str)> = Vec::new();
        for part in parts {
            let pair = part.split_once('=').filter(|(_, value)| !value.contains('='));
            let Some((name, value)) = pair else {
                return Err(invalid_options(format!(
                    "invalid token option: {part:?} is not of the form NAME=VALUE"
                )));
            };
            if options.iter().any(|(existing_name, _)| *existing_name == name) {
                return Err(invalid_options(format!(
                    "invalid token option: {name:?} is set twice"
                )));
            }
            options.push((name, value));
        }

        match kind {
            "simple" => Ok((TokenKind::Simple, Vec::new())),
            "" => Ok((TokenKind::None, Vec::new())),
            "jwt" => {
                let known_names = ["sign-method", "pub-key", "priv-key", "ttl"];
                let unknown_names = options
                    .iter()
                    .map(|(name, _)| *name)
                    .filter(|name| !known_names.contains(name))
                    .map(str::to_owned)
                    .collect();
                Ok((
                    TokenKind::Jwt(JwtOptions::from_pairs(&options, parse_duration)?),
                    unknown_names,
                ))
            }
            other => Err(invalid_options(format!("unknown token type {other:?}"))),
        }
    }
}

fn invalid_options(detail: impl Into<String>) -> TokenOptionError {
    TokenOptionError::InvalidOptions(detail.into())
}

impl JwtOptions {
    /// Returns the paths of the key files, so that the caller can point them to another location.
    pub fn paths_mut(&mut self) -> impl Iterator<Item = &mut PathBuf> {
        self.public_key_path.iter_mut().chain(&mut self.private_key_path)
    }

    fn from_pairs(
        options: &[(&str, &str)],
        parse_duration: impl Fn(&str) -> Option<i64>,
    ) -> Result<JwtOptions, TokenOptionError> {
        // An empty value counts as unset.
        let find_option = |name: &str| {
            options
                .iter()
                .find(|(option_name, _)| *option_name == name)
                .map(|(_, value)| *value)
                .filter(|value| !value.is_empty())
        };

        let ttl = match find_option("ttl") {
            None => DEFAULT_TTL,
            Some(text) => {
                let nanos = parse_duration(text)
                    .ok_or_else(|| invalid_options(format!("time: invalid duration {text:?}")))?;
                // etcd accepts a zero or negative TTL, but then issues tokens that are never valid.
                if nanos <= 0 {
                    return Err(invalid_options("ttl must be positive"));
                }
                Duration::from_nanos(nanos.cast_unsigned())
            }
        };

        let method_name = find_option("sign-method").unwrap_or_default();
        if method_name == "none" {
            return Err(TokenOptionError::Unsigned);
        }
        let method = JwtSigningMethod::from_name(method_name).ok_or_else(|| {
            invalid_options(format!("auth: invalid auth signature method {method_name:?}"))
        })?;

        let find_path = |name| find_option(name).map(PathBuf::from);
        Ok(JwtOptions {
            method,
            public_key_path: find_path("pub-key"),
            private_key_path: find_path("priv-key"),
            ttl,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_flag(flag_value: &str) -> Result<(TokenKind, Vec<String>), TokenOptionError> {
        let parse_duration = |text: &str| match text {
            "10m" => Some(600_000_000_000),
            "-1s" => Some(-1_000_000_000),
            "0" => Some(0),
            _ => None,
        };
        TokenKind::parse(flag_value, parse_duration)
    }

    fn parse_jwt_options(flag_value: &str) -> JwtOptions {
        match parse_flag(flag_value).expect(flag_value) {
            (TokenKind::Jwt(options), unknown_names) => {
                assert!(unknown_names.is_empty(), "{unknown_names:?}");
                options
            }
            other => panic!("{flag_value}: {other:?}"),
        }
    }

    #[test]
    fn auth_token_flag_is_parsed_like_etcd() {
        assert_eq!(parse_flag("simple"), Ok((TokenKind::Simple, vec![])));
        assert_eq!(
            parse_flag("simple,whatever=1"),
            Ok((TokenKind::Simple, vec![])),
            "options are ignored"
        );
        assert_eq!(parse_flag(""), Ok((TokenKind::None, vec![])));

        let options = parse_jwt_options("jwt,sign-method=PS384,pub-key=a,priv-key=b,ttl=10m");
        assert_eq!(options.public_key_path, Some("a".into()));
        assert_eq!(options.private_key_path, Some("b".into()));
        assert_eq!(options.ttl, Duration::from_secs(600));

        let options = parse_jwt_options("jwt,priv-key=b,sign-method=HS256,ttl=,pub-key=");
        assert_eq!((options.public_key_path, options.ttl), (None, DEFAULT_TTL));

        let (_, unknown_names) =
            parse_flag("jwt,sign-method=EdDSA,ttk=1").expect("unknown options are not an error");
        assert_eq!(unknown_names, ["ttk"]);
    }

    #[test]
    fn invalid_auth_token_options_fail_with_etcd_messages() {
        let generic_message = "auth: invalid auth options";
        for (flag_value, expected_message) in [
            ("jwt", generic_message),
            ("Simple", generic_message),
            ("jwt,sign-method=RS1024", generic_message),
            ("jwt,sign-method=rs256", generic_message),
            ("jwt,sign-method=RS256,ttl=soon", generic_message),
            ("jwt,sign-method=RS256,ttl=-1s", generic_message),
            ("jwt,sign-method=RS256,ttl=0", generic_message),
            ("jwt,sign-method=RS256,sign-method=RS256", generic_message),
            ("jwt,sign-method", generic_message),
            ("jwt,", generic_message),
            ("simple,a=b=c", generic_message),
            ("simple,", generic_message),
            ("jwt,sign-method=none", "unsupported signing method: *jwt.signingMethodNone"),
        ] {
            assert_eq!(
                parse_flag(flag_value).expect_err(flag_value).to_string(),
                expected_message,
                "{flag_value}"
            );
        }

        let error =
            TokenKind::parse("jwt,sign-method=RS1024", |_| None).expect_err("method is unknown");
        assert_eq!(error.detail(), Some("auth: invalid auth signature method \"RS1024\""));
    }
}
