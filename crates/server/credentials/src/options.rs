//! Parser for `--auth-token`.

use std::path::PathBuf;
use std::time::Duration;

use crate::jwt::Method;

/// Kind of tokens that clients get.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TokenKind {
    /// Random tokens, which log entries create.
    Simple,
    /// Signed tokens.
    Jwt(JwtOptions),
    /// No tokens, so users cannot log in. User names in client certificates still work.
    None,
}

/// Settings for signed tokens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JwtOptions {
    /// `sign-method`.
    pub(crate) method: Method,
    /// `pub-key`: path of a PEM file. HS methods do not use its content, but the file must exist.
    pub(crate) public: Option<PathBuf>,
    /// `priv-key`: path of a PEM file. For HS methods, the file contains the secret itself.
    pub(crate) private: Option<PathBuf>,
    /// `ttl`.
    pub(crate) ttl: Duration,
}

/// Errors in `--auth-token`. If etcd has the error too, the text is the same.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenOptionError {
    /// The kind of token is unknown, or the options are invalid. Contains a detailed description,
    /// which etcd's text lacks.
    #[error("auth: invalid auth options")]
    Options(String),
    /// The method `none` does not sign.
    #[error("unsupported signing method: *jwt.signingMethodNone")]
    Unsigned,
    /// No key is configured, or the file of the required key is empty.
    #[error("auth: missing key data")]
    MissingKey,
    /// The public key does not belong to the private key.
    #[error("auth: public and private keys don't match")]
    KeyMismatch,
    /// The file does not contain a key for this method.
    #[error("{what}: {}", path.display())]
    Key {
        /// Description of the problem.
        what: &'static str,
        /// Path of the file.
        path: PathBuf,
    },
}

impl TokenOptionError {
    /// Returns the description to log before etcd's text, which does not contain it.
    pub fn detail(&self) -> Option<&str> {
        match self {
            TokenOptionError::Options(detail) => Some(detail),
            _ => None,
        }
    }
}

/// etcd's default for `ttl`.
const TTL_DEFAULT: Duration = Duration::from_secs(300);

impl TokenKind {
    /// Parses the value of the flag like etcd 3.7. `duration` parses Go's durations, in
    /// nanoseconds. Also returns the names of unknown JWT options.
    ///
    /// # Errors
    /// The kind is not `simple` or `jwt`, an option is not `NAME=VALUE` or is repeated, or the
    /// method is unknown.
    pub fn parse(
        text: &str,
        duration: impl Fn(&str) -> Option<i64>,
    ) -> Result<(TokenKind, Vec<String>), TokenOptionError> {
        let mut parts = text.split(',');
        let kind = parts.next().unwrap_or_default();
        let mut options: Vec<(&str, &str)> = Vec::new();
        for part in parts {
            let pair = part.split_once('=').filter(|(_, value)| !value.contains('='));
            let Some((name, value)) = pair else {
                return Err(wrong(format!(
                    "invalid token option: {part:?} is not of the form NAME=VALUE"
                )));
            };
            if options.iter().any(|(other, _)| *other == name) {
                return Err(wrong(format!("invalid token option: {name:?} is set twice")));
            }
            options.push((name, value));
        }
        match kind {
            "simple" => Ok((TokenKind::Simple, Vec::new())),
            "" => Ok((TokenKind::None, Vec::new())),
            "jwt" => {
                let known = ["sign-method", "pub-key", "priv-key", "ttl"];
                let unknown = options.iter().map(|(name, _)| *name);
                let unknown = unknown.filter(|name| !known.contains(name));
                let unknown = unknown.map(str::to_owned).collect();
                Ok((TokenKind::Jwt(JwtOptions::read(&options, duration)?), unknown))
            }
            other => Err(wrong(format!("unknown token type {other:?}"))),
        }
    }
}

fn wrong(detail: impl Into<String>) -> TokenOptionError {
    TokenOptionError::Options(detail.into())
}

impl JwtOptions {
    /// Returns the paths of the key files, for a caller that finds them in another location.
    pub fn paths_mut(&mut self) -> impl Iterator<Item = &mut PathBuf> {
        self.public.iter_mut().chain(&mut self.private)
    }

    fn read(
        options: &[(&str, &str)],
        duration: impl Fn(&str) -> Option<i64>,
    ) -> Result<JwtOptions, TokenOptionError> {
        let option = |name: &str| {
            let found = options.iter().find(|(other, _)| *other == name);
            found.map(|(_, value)| *value).filter(|value| !value.is_empty())
        };
        let ttl = match option("ttl") {
            None => TTL_DEFAULT,
            Some(text) => {
                let nanos = duration(text)
                    .ok_or_else(|| wrong(format!("time: invalid duration {text:?}")))?;
                // etcd accepts such values, but its tokens are then never valid.
                let nanos = u64::try_from(nanos).ok().filter(|nanos| *nanos > 0);
                Duration::from_nanos(nanos.ok_or_else(|| wrong("ttl must be positive"))?)
            }
        };
        let name = option("sign-method").unwrap_or_default();
        if name == "none" {
            return Err(TokenOptionError::Unsigned);
        }
        let method = Method::of(name)
            .ok_or_else(|| wrong(format!("auth: invalid auth signature method {name:?}")))?;
        let path = |name| option(name).map(PathBuf::from);
        Ok(JwtOptions { method, public: path("pub-key"), private: path("priv-key"), ttl })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<(TokenKind, Vec<String>), TokenOptionError> {
        let duration = |text: &str| match text {
            "10m" => Some(600_000_000_000),
            "-1s" => Some(-1_000_000_000),
            "0" => Some(0),
            _ => None,
        };
        TokenKind::parse(text, duration)
    }

    fn jwt(text: &str) -> JwtOptions {
        match parse(text).expect(text) {
            (TokenKind::Jwt(options), unknown) => {
                assert!(unknown.is_empty(), "{unknown:?}");
                options
            }
            other => panic!("{text}: {other:?}"),
        }
    }

    #[test]
    fn the_flag_is_read_as_etcd_reads_it() {
        assert_eq!(parse("simple"), Ok((TokenKind::Simple, vec![])));
        assert_eq!(parse("simple,whatever=1"), Ok((TokenKind::Simple, vec![])), "nobody asks");
        assert_eq!(parse(""), Ok((TokenKind::None, vec![])));
        let options = jwt("jwt,sign-method=PS384,pub-key=a,priv-key=b,ttl=10m");
        assert_eq!(options.public, Some("a".into()));
        assert_eq!(options.private, Some("b".into()));
        assert_eq!(options.ttl, Duration::from_secs(600));
        let options = jwt("jwt,priv-key=b,sign-method=HS256,ttl=,pub-key=");
        assert_eq!((options.public, options.ttl), (None, TTL_DEFAULT));
        let (_, unknown) = parse("jwt,sign-method=EdDSA,ttk=1").expect("a warning only");
        assert_eq!(unknown, ["ttk"]);
    }

    #[test]
    fn invalid_options_are_refused_with_the_text_of_etcd() {
        let invalid = "auth: invalid auth options";
        for (text, error) in [
            ("jwt", invalid),
            ("Simple", invalid),
            ("jwt,sign-method=RS1024", invalid),
            ("jwt,sign-method=rs256", invalid),
            ("jwt,sign-method=RS256,ttl=soon", invalid),
            ("jwt,sign-method=RS256,ttl=-1s", invalid),
            ("jwt,sign-method=RS256,ttl=0", invalid),
            ("jwt,sign-method=RS256,sign-method=RS256", invalid),
            ("jwt,sign-method", invalid),
            ("jwt,", invalid),
            ("simple,a=b=c", invalid),
            ("simple,", invalid),
            ("jwt,sign-method=none", "unsupported signing method: *jwt.signingMethodNone"),
        ] {
            assert_eq!(parse(text).expect_err(text).to_string(), error, "{text}");
        }
        let error = TokenKind::parse("jwt,sign-method=RS1024", |_| None).expect_err("refused");
        assert_eq!(error.detail(), Some("auth: invalid auth signature method \"RS1024\""));
    }
}
