//! A buffer for bytes that have been received but not yet decoded.

use std::collections::VecDeque;

use bytes::{Buf as _, Bytes, BytesMut};

/// A queue of chunks that is read like a single buffer.
///
/// A read within one chunk shares that chunk's memory, and a read that spans chunks copies. Small
/// chunks are coalesced, so a message that arrives byte by byte needs no extra memory.
#[derive(Debug, Default)]
pub struct ChunkQueue {
    chunks: VecDeque<Bytes>,
    /// Coalesced small chunks, which logically follow the last element of `chunks`.
    tail: BytesMut,
    length: usize,
}

/// Chunks smaller than this are coalesced, unless the queue is empty.
const SMALL_CHUNK_BYTES: usize = 4 << 10;
/// Size at which the coalesced tail becomes a regular chunk.
const TAIL_FLUSH_BYTES: usize = 64 << 10;

impl ChunkQueue {
    /// Adds a received chunk.
    pub fn push(&mut self, chunk: Bytes) {
        if chunk.is_empty() {
            return;
        }

        let should_coalesce = chunk.len() < SMALL_CHUNK_BYTES && self.length > 0;
        self.length += chunk.len();
        if should_coalesce {
            self.tail.extend_from_slice(&chunk);
            if self.tail.len() >= TAIL_FLUSH_BYTES {
                self.flush_tail();
            }
        } else {
            self.flush_tail();
            self.chunks.push_back(chunk);
        }
    }

    /// Adds a copy of `chunk`. Use this for slices of a connection's read buffer.
    ///
    /// The Raft log stores entries as slices of their chunks. Without the copy, even a short entry
    /// would keep the entire read buffer (8 KiB or more) allocated.
    pub fn push_copy(&mut self, chunk: &[u8]) {
        self.push(Bytes::copy_from_slice(chunk));
    }

    /// Returns the number of buffered bytes.
    pub fn len(&self) -> usize {
        self.length
    }

    /// Returns whether the buffer is empty.
    pub fn is_empty(&self) -> bool {
        self.length == 0
    }

    /// Removes and returns the next byte, or returns `None` if the queue is empty.
    pub fn take_u8(&mut self) -> Option<u8> {
        self.take(1).map(|byte| byte[0])
    }

    /// Removes and returns a big-endian `u64`, or returns `None` if too few bytes are buffered.
    pub fn take_u64(&mut self) -> Option<u64> {
        Some(self.take(8)?.get_u64())
    }

    /// Removes and returns the next `count` bytes, or returns `None` if fewer are buffered.
    pub fn take(&mut self, count: usize) -> Option<Bytes> {
        if self.length < count {
            return None;
        }

        self.flush_tail();
        let Some(first_chunk) = self.chunks.front_mut().filter(|chunk| chunk.len() >= count) else {
            return self.take_copy(count);
        };

        let bytes = first_chunk.split_to(count);
        if first_chunk.is_empty() {
            self.chunks.pop_front();
        }
        self.length -= count;
        Some(bytes)
    }

    /// Like [`ChunkQueue::take`], but the result does not keep the rest of its chunk in memory.
    pub fn take_copy(&mut self, count: usize) -> Option<Bytes> {
        if self.length < count {
            return None;
        }

        self.flush_tail();
        self.length -= count;

        let mut buffer = BytesMut::with_capacity(count);
        while buffer.len() < count {
            let first_chunk = self.chunks.front_mut().expect("the chunks hold `length` bytes");
            let copy_len = first_chunk.len().min(count - buffer.len());
            buffer.extend_from_slice(&first_chunk.split_to(copy_len));
            if first_chunk.is_empty() {
                self.chunks.pop_front();
            }
        }
        Some(buffer.freeze())
    }

    /// Removes all buffered chunks and returns them in order.
    pub fn drain(&mut self) -> impl Iterator<Item = Bytes> {
        self.flush_tail();
        self.length = 0;
        self.chunks.drain(..)
    }

    fn flush_tail(&mut self) {
        if !self.tail.is_empty() {
            self.chunks.push_back(self.tail.split().freeze());
        }
    }
}
