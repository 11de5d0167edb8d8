//! Splits a chunked byte stream into JSON objects.

use bytes::{Buf as _, Bytes, BytesMut};

/// Finds the boundaries of JSON objects in a stream, without validating them. Scanning resumes
/// where it stopped, so small chunks cause no repeated work.
#[derive(Debug, Default)]
pub struct ObjectSplitter {
    /// The already scanned segments of a long object. Keeping them separate avoids repeatedly
    /// copying one growing buffer.
    earlier_segments: Vec<BytesMut>,
    buffer: BytesMut,
    /// Number of bytes at the start of `buffer` that have been scanned.
    scanned_len: usize,
    /// Number of open braces and brackets.
    depth: usize,
    is_in_string: bool,
    /// Whether the previous byte was a backslash that starts an escape sequence.
    is_escaped: bool,
}

/// Result of [`ObjectSplitter::next_object`].
#[derive(Debug, PartialEq, Eq)]
pub enum NextObject {
    /// The bytes of an object.
    Object(Bytes),
    /// The next object is incomplete.
    Incomplete {
        /// Whether the opening brace has arrived.
        has_started: bool,
    },
    /// The next value is not an object.
    NotAnObject,
}

/// Maximum length of a segment, unless a single chunk is larger.
const SEGMENT_BYTES: usize = 32 << 10;
/// Number of bytes that are scanned at a time inside a JSON string.
const BLOCK_BYTES: usize = 32;

impl ObjectSplitter {
    /// Appends a chunk of the stream. The caller must limit [`ObjectSplitter::buffered_bytes`].
    pub fn push_chunk(&mut self, chunk: &[u8]) {
        let buffer_len = self.buffer.len();
        let is_scanned = self.scanned_len == self.buffer.len();
        if is_scanned && buffer_len > 0 && buffer_len + chunk.len() > SEGMENT_BYTES {
            self.scanned_len = 0;
            let new_buffer = BytesMut::with_capacity(SEGMENT_BYTES.max(chunk.len()));
            self.earlier_segments.push(std::mem::replace(&mut self.buffer, new_buffer));
        }
        self.buffer.extend_from_slice(chunk);
    }

    /// Returns the number of bytes that were added and not returned yet.
    pub fn buffered_bytes(&self) -> usize {
        self.earlier_segments.iter().map(BytesMut::len).sum::<usize>() + self.buffer.len()
    }

    /// Removes and returns the next object, if it is complete.
    pub fn next_object(&mut self) -> NextObject {
        if self.depth == 0 {
            let is_whitespace = |byte: &&u8| matches!(byte, b' ' | b'\t' | b'\r' | b'\n');
            let whitespace_len = self.buffer.iter().take_while(is_whitespace).count();
            self.buffer.advance(whitespace_len);
            match self.buffer.first() {
                None => {
                    // The stream may stay idle for days, and the buffer may have held megabytes.
                    self.buffer = BytesMut::new();
                    return NextObject::Incomplete { has_started: false };
                }
                Some(b'{') => {}
                Some(_) => return NextObject::NotAnObject,
            }
        }

        loop {
            self.skip_string_content();
            let Some(byte) = self.buffer.get(self.scanned_len) else { break };
            self.scanned_len += 1;

            match (self.is_in_string, byte) {
                (true, _) if self.is_escaped => self.is_escaped = false,
                (true, b'\\') => self.is_escaped = true,
                (_, b'"') => self.is_in_string = !self.is_in_string,
                (false, b'{' | b'[') => self.depth += 1,
                (false, b'}' | b']') => {
                    self.depth -= 1;
                    if self.depth == 0 {
                        return NextObject::Object(self.take_object());
                    }
                }
                _ => {}
            }
        }
        NextObject::Incomplete { has_started: true }
    }

    /// Inside a string, skips whole blocks that contain no quote or backslash.
    fn skip_string_content(&mut self) {
        if !self.is_in_string || self.is_escaped {
            return;
        }

        let is_quote_or_backslash = |byte: u8| byte == b'"' || byte == b'\\';
        // `fold` is faster than `any` here, because it does not branch on each byte.
        let has_quote_or_backslash = |block: &[u8; BLOCK_BYTES]| {
            block.iter().fold(false, |has_match, byte| has_match | is_quote_or_backslash(*byte))
        };

        let (blocks, _) = self.buffer[self.scanned_len..].as_chunks();
        let plain_block_count =
            blocks.iter().take_while(|block| !has_quote_or_backslash(block)).count();
        self.scanned_len += plain_block_count * BLOCK_BYTES;
    }

    /// Removes and returns the object that ends with the last scanned byte.
    fn take_object(&mut self) -> Bytes {
        let last_segment = self.buffer.split_to(std::mem::take(&mut self.scanned_len));
        if self.earlier_segments.is_empty() {
            return last_segment.freeze();
        }

        let object_len = self.buffered_bytes() - self.buffer.len() + last_segment.len();
        let mut object = BytesMut::with_capacity(object_len);
        for segment in std::mem::take(&mut self.earlier_segments) {
            object.extend_from_slice(&segment);
        }
        object.extend_from_slice(&last_segment);
        object.freeze()
    }
}
