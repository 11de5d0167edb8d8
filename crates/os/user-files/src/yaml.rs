//! Reads YAML, and therefore JSON, from [text](crate::text).
//!
//! Use [`parse`] for a format of our own, and [`parse_leniently`] for a file that etcd or
//! Kubernetes reads too. A `String` receives a scalar as it is written, even `007` or `no`.

use std::fmt;

use serde::Deserialize;
use serde::de::value::UnitDeserializer;
use serde::de::{DeserializeOwned, Deserializer, IgnoredAny};
use serde_saphyr::granit_parser::ErrorKind;
use serde_saphyr::{
    DuplicateKeyPolicy, Error, ExternalMessageSource, Location, MergeKeyPolicy,
    MessageFormatter as _, Options, UserMessageFormatter,
};

/// A value with its place in the text. Its line is `referenced.line()`.
pub use serde_saphyr::Spanned;

/// Text that is invalid, or that was not read. It quotes no value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct YamlError {
    line: Option<u64>,
    cause: String,
}

impl YamlError {
    /// Describes a problem with a value that was read.
    pub fn at<T>(value: &Spanned<T>, cause: impl fmt::Display) -> YamlError {
        YamlError { line: Some(value.referenced.line()), cause: cause.to_string() }
    }
}

impl fmt::Display for YamlError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.line {
            Some(line) => write!(f, "line {line}: {}", self.cause),
            None => f.write_str(&self.cause),
        }
    }
}

/// The first document of a file.
#[derive(Debug)]
pub struct Document<T> {
    /// What the document says.
    pub value: T,
    /// The text that had no effect: the first repeated key, and a second document.
    pub unread: Vec<YamlError>,
    /// The text that the locations in `value` refer to.
    text: String,
}

impl<T> Document<T> {
    /// Returns an unquoted scalar of this document as it is written, such as `1.10` or `0x1F`.
    pub fn spelling<S>(&self, scalar: &Spanned<S>) -> String {
        let span = scalar.defined.span();
        self.text.chars().skip(span.offset() as usize).take(span.len() as usize).collect()
    }
}

/// Reads a file of which every part must have an effect. Empty documents may follow the first.
///
/// # Errors
///
/// Fails if the text is not YAML, does not fit `T`, repeats a key or has a second document.
pub fn parse<T: DeserializeOwned>(text: &str) -> Result<T, YamlError> {
    match find_unread_text(text)?.into_iter().next() {
        Some(unread) => Err(unread),
        None => Ok(read_first_document(text, &options())?.value),
    }
}

/// Reads a file as etcd and the kubelet do: only the first document counts, and of a repeated key
/// the last value.
///
/// # Errors
///
/// Fails if the text is not YAML, or does not fit `T`.
pub fn parse_leniently<T: DeserializeOwned>(text: &str) -> Result<Document<T>, YamlError> {
    let unread = find_unread_text(text)?;
    Ok(Document { unread, ..read_first_document(text, &options())? })
}

/// Like [`parse_leniently`], but passes every entry to `T` in order, including the merge key `<<`.
///
/// # Errors
///
/// Fails if the text is not YAML, or does not fit `T`.
pub fn parse_unmerged<T: DeserializeOwned>(text: &str) -> Result<Document<T>, YamlError> {
    let mut options = options();
    options.merge_keys = MergeKeyPolicy::AsOrdinary;
    options.duplicate_keys = DuplicateKeyPolicy::PassThrough;

    let unread = find_unread_text(text)?;
    Ok(Document { unread, ..read_first_document(text, &options)? })
}

/// Reads `null` as an empty list or map, which is how many programs write one. For
/// `#[serde(deserialize_with)]`.
///
/// # Errors
///
/// Fails if the value is neither null nor a `T`.
pub fn null_as_empty<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    deserializer: D,
) -> Result<T, D::Error> {
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}

/// Returns a key or keyword for use in a message. A typing error can turn a whole line with its
/// secret into a key, so anything but a plain name is withheld.
pub fn printable_name(name: &str) -> &str {
    let is_plain = name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
    if is_plain { name } else { "(not shown)" }
}

fn options() -> Options {
    serde_saphyr::options! {
        duplicate_keys: DuplicateKeyPolicy::LastWins,
        legacy_octal_numbers: true,
        skip_null_documents: false,
        with_snippet: false,
    }
}

fn read_first_document<T: DeserializeOwned>(
    text: &str,
    options: &Options,
) -> Result<Document<T>, YamlError> {
    let (first_document, text) = read_repaired(text, |text| {
        let mut documents = serde_saphyr::iter_from_str_with_options(text, options.clone());
        documents.next().unwrap_or(Ok(None))
    })?;

    let value = match first_document {
        Some(value) => value,
        None => T::deserialize(UnitDeserializer::<Error>::new())
            .map_err(|_| YamlError { line: None, cause: "the file is empty".to_owned() })?,
    };
    Ok(Document { value, unread: Vec::new(), text })
}

/// Checks the syntax, and returns what [`read_first_document`] passes over.
fn find_unread_text(text: &str) -> Result<Vec<YamlError>, YamlError> {
    let (further_document, _) = read_repaired(text, find_further_document)?;
    let further_document = further_document.map(|location| YamlError {
        line: Some(location.line()),
        cause: "this is not read, because `---` has ended the first document".to_owned(),
    });

    let mut unique_keys = options();
    unique_keys.duplicate_keys = DuplicateKeyPolicy::Error;
    let repeated_key = read_first_document::<IgnoredAny>(text, &unique_keys).err();

    Ok(repeated_key.into_iter().chain(further_document).collect())
}

/// Returns a place in the next document that has any text, which need not be valid.
fn find_further_document(text: &str) -> Result<Option<Location>, Error> {
    let mut documents = serde_saphyr::iter_from_str_with_options(text, options());
    let first_document: Option<Spanned<IgnoredAny>> = documents.next().unwrap_or(Ok(None))?;
    let first_line = first_document.map_or(0, |document| document.referenced.line());

    // Without a separator, the first document has ended by mistake, such as a wrong indent.
    let follows_separator = |location: &Location| {
        let mut lines = text.lines().take(location.line() as usize).skip(first_line as usize);
        lines.any(|line| line.starts_with("---") || line.starts_with("..."))
    };
    match documents.find_map(Result::transpose) {
        None => Ok(None),
        Some(Ok(document)) => Ok(Some(document.referenced)),
        Some(Err(error)) => error.location().filter(follows_separator).map(Some).ok_or(error),
    }
}

/// Calls `read`, and rewrites the two forms that Go's parser accepts and for which our library has
/// no option. Also returns the rewritten text, in which no line has moved.
fn read_repaired<T>(
    text: &str,
    read: impl Fn(&str) -> Result<T, Error>,
) -> Result<(T, String), YamlError> {
    let mut text = text.trim_start_matches('\u{feff}').to_owned();
    loop {
        match read(&text) {
            Ok(value) => return Ok((value, text)),
            Err(error) => text = repair(&text, &error).ok_or_else(|| describe(&error))?,
        }
    }
}

/// Separates a comment from the quote or bracket before it, or quotes a number that overflows.
fn repair(text: &str, error: &Error) -> Option<String> {
    let (offset, _) = text.char_indices().nth(error.location()?.span().offset() as usize)?;
    let (before, rest) = text.split_at(offset);

    if let Error::ExternalMessage { source, .. } = error
        && let ExternalMessageSource::Parser(cause) = source.as_ref()
    {
        let is_attached_comment =
            matches!(cause.kind(), ErrorKind::CommentNotSeparated) && rest.starts_with('#');
        return is_attached_comment.then(|| format!("{before} {rest}"));
    }

    let (number, after) = rest.split_at(overflowing_number_len(rest, error)?);
    Some(format!("{before}'{number}'{after}"))
}

/// Returns the length of a float such as `5e871234`, or of a hexadecimal number of more than 64
/// bits, at the start of `text`. Random tokens can look like both.
fn overflowing_number_len(text: &str, error: &Error) -> Option<usize> {
    if let Error::NonFiniteFloat { value, .. } = error {
        return text.starts_with(value).then_some(value.len());
    }

    let digit_count = text.strip_prefix("0x")?.bytes().take_while(u8::is_ascii_hexdigit).count();
    (digit_count > 16).then_some("0x".len() + digit_count)
}

/// Words an error of the library without the values that it would quote.
fn describe(error: &Error) -> YamlError {
    let cause = match error.original_error() {
        Error::SerdeInvalidType { expected, .. } | Error::SerdeInvalidValue { expected, .. } => {
            format!("expected {expected}")
        }
        Error::SerdeUnknownField { field, expected, .. } => {
            format!("unknown key {}; expected {}", printable_name(field), expected.join(", "))
        }
        Error::SerdeUnknownVariant { variant, expected, .. } => {
            format!("unknown value {}; expected {}", printable_name(variant), expected.join(", "))
        }
        Error::DuplicateMappingKey { key, .. } => {
            format!("the key {} is repeated", printable_name(key.as_deref().unwrap_or("?")))
        }
        Error::TaggedStructFieldName { .. } | Error::TaggedEnumMismatch { .. } => {
            "a tag, which starts with `!`, is not allowed here".to_owned()
        }
        Error::Unexpected { expected: "sequence start", .. } => "expected a list".to_owned(),
        Error::Unexpected { expected: "mapping start", .. } => "expected a map of keys".to_owned(),
        Error::NullIntoString { .. } => "a value is missing".to_owned(),
        other => UserMessageFormatter.format_message(other).into_owned(),
    };
    YamlError { line: error.location().as_ref().map(Location::line), cause }
}

#[cfg(test)]
mod tests;
