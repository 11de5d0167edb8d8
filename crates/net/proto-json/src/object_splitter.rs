//! Splits a stream of JSON objects that arrives in pieces.

use bytes::{Buf as _, Bytes, BytesMut};

/// Splits a stream into objects. Reads every byte only once, however small the pieces are. Does not
/// check whether an object is valid JSON.
#[derive(Debug, Default)]
pub struct ObjectSplitter {
    /// The first parts of a long object. Separate buffers avoid the repeated copying of one growing
    /// buffer.
    begun: Vec<BytesMut>,
    buffer: BytesMut,
    /// Number of bytes of `waiting` that were read.
    seen: usize,
    /// Number of open braces and brackets.
    depth: usize,
    in_text: bool,
    escaped: bool,
}

/// Result of [`ObjectSplitter::next_object`].
#[derive(Debug, PartialEq, Eq)]
pub enum NextObject {
    /// The bytes of an object.
    Object(Bytes),
    /// The next object is incomplete.
    Incomplete {
        /// Whether a part of it has arrived.
        begun: bool,
    },
    /// The next value is not an object.
    NotAnObject,
}

/// Maximum length of a part, unless it arrived in one piece.
const PART_BYTES: usize = 32 << 10;
/// Number of bytes in a string that are checked together.
const BLOCK_BYTES: usize = 32;

impl ObjectSplitter {
    /// Adds a piece of the stream. The caller must limit [`ObjectSplitter::buffered_bytes`].
    pub fn add(&mut self, piece: &[u8]) {
        let len = self.buffer.len();
        let is_scanned = self.seen == self.buffer.len();
        if is_scanned && len > 0 && len + piece.len() > PART_BYTES {
            self.seen = 0;
            let next = BytesMut::with_capacity(PART_BYTES.max(piece.len()));
            self.begun.push(std::mem::replace(&mut self.buffer, next));
        }
        self.buffer.extend_from_slice(piece);
    }

    /// Returns the number of bytes that were added and not returned yet.
    pub fn buffered_bytes(&self) -> usize {
        self.begun.iter().map(BytesMut::len).sum::<usize>() + self.buffer.len()
    }

    /// Returns the next object.
    pub fn next_object(&mut self) -> NextObject {
        if self.depth == 0 {
            let space = |byte: &&u8| matches!(byte, b' ' | b'\t' | b'\r' | b'\n');
            let spaces = self.buffer.iter().take_while(space).count();
            self.buffer.advance(spaces);
            match self.buffer.first() {
                None => return NextObject::Incomplete { begun: false },
                Some(b'{') => {}
                Some(_) => return NextObject::NotAnObject,
            }
        }
        loop {
            self.skip_text();
            let Some(byte) = self.buffer.get(self.seen) else { break };
            self.seen += 1;
            match (self.in_text, byte) {
                (true, _) if self.escaped => self.escaped = false,
                (true, b'\\') => self.escaped = true,
                (_, b'"') => self.in_text = !self.in_text,
                (false, b'{' | b'[') => self.depth += 1,
                (false, b'}' | b']') => {
                    self.depth -= 1;
                    if self.depth == 0 {
                        return NextObject::Object(self.take());
                    }
                }
                _ => {}
            }
        }
        NextObject::Incomplete { begun: true }
    }
    /// Skips the ordinary characters of a string, in blocks.
    fn skip_text(&mut self) {
        if !self.in_text || self.escaped {
            return;
        }
        let is_special = |byte: u8| byte == b'"' || byte == b'\\';
        let blocks = self.buffer[self.seen..].chunks_exact(BLOCK_BYTES);
        let plain =
            blocks.take_while(|block| !block.iter().fold(false, |any, b| any | is_special(*b)));
        self.seen += plain.count() * BLOCK_BYTES;
    }

    /// Returns the object that ends at the last byte that was read.
    fn take(&mut self) -> Bytes {
        let end = self.buffer.split_to(std::mem::take(&mut self.seen));
        if self.begun.is_empty() {
            return end.freeze();
        }
        let mut object =
            BytesMut::with_capacity(self.buffered_bytes() - self.buffer.len() + end.len());
        std::mem::take(&mut self.begun).iter().for_each(|part| object.extend_from_slice(part));
        object.extend_from_slice(&end);
        object.freeze()
    }
}
