//! The encoded events of one message, as a [`Buf`].

use std::io::IoSlice;

use bytes::{Buf, Bytes};

use crate::response::EncodedEvents;

/// The encoded events that follow the head of a message. Their memory is shared with other
/// messages. Each tail has its own read position, and reading copies nothing. A fully consumed tail
/// still holds the memory reservation of its events.
#[derive(Clone, Debug)]
pub struct MessageTail(TailEvents);

#[derive(Clone, Debug)]
enum TailEvents {
    One(Bytes),
    /// Boxed to keep `MessageTail` small: most messages have one event, and thousands may be
    /// queued.
    Many(Box<EventCursor>),
}

/// A read cursor over consecutive events of a list.
#[derive(Clone, Debug)]
struct EventCursor {
    events: EncodedEvents,
    /// Position of the current event in the list.
    event_index: usize,
    /// Number of bytes already read from the current event.
    event_offset: usize,
    /// Number of unread bytes in all events.
    remaining_bytes: usize,
}

impl MessageTail {
    /// Creates a tail of `count` events, starting at `first_index`.
    pub(crate) fn from_events(
        events: &EncodedEvents,
        first_index: usize,
        count: usize,
    ) -> MessageTail {
        let remaining_bytes =
            events.as_slice()[first_index..first_index + count].iter().map(Bytes::len).sum();
        MessageTail(TailEvents::Many(Box::new(EventCursor {
            events: events.clone(),
            event_index: first_index,
            event_offset: 0,
            remaining_bytes,
        })))
    }
}

impl Default for MessageTail {
    /// Creates an empty tail.
    fn default() -> MessageTail {
        Bytes::new().into()
    }
}

impl From<Bytes> for MessageTail {
    fn from(bytes: Bytes) -> MessageTail {
        MessageTail(TailEvents::One(bytes))
    }
}

impl Buf for MessageTail {
    fn remaining(&self) -> usize {
        match &self.0 {
            TailEvents::One(bytes) => bytes.len(),
            TailEvents::Many(cursor) => cursor.remaining_bytes,
        }
    }

    fn chunk(&self) -> &[u8] {
        match &self.0 {
            TailEvents::One(bytes) => bytes,
            TailEvents::Many(cursor) if cursor.remaining_bytes == 0 => &[],
            TailEvents::Many(cursor) => {
                &cursor.events.as_slice()[cursor.event_index][cursor.event_offset..]
            }
        }
    }

    fn chunks_vectored<'a>(&'a self, out: &mut [IoSlice<'a>]) -> usize {
        let TailEvents::Many(cursor) = &self.0 else {
            let has_chunk = self.has_remaining() && !out.is_empty();
            if has_chunk {
                out[0] = IoSlice::new(self.chunk());
            }
            return usize::from(has_chunk);
        };

        let mut remaining_bytes = cursor.remaining_bytes;
        let mut event_offset = cursor.event_offset;
        let mut filled_count = 0;
        for (event, slot) in cursor.events.as_slice()[cursor.event_index..].iter().zip(out) {
            if remaining_bytes == 0 {
                break;
            }
            *slot = IoSlice::new(&event[event_offset..]);
            remaining_bytes -= event.len() - event_offset;
            event_offset = 0;
            filled_count += 1;
        }
        filled_count
    }

    fn advance(&mut self, mut count: usize) {
        let cursor = match &mut self.0 {
            TailEvents::One(bytes) => return bytes.advance(count),
            TailEvents::Many(cursor) => cursor,
        };
        assert!(count <= cursor.remaining_bytes, "{count} of {} bytes", cursor.remaining_bytes);
        cursor.remaining_bytes -= count;

        while count > 0 {
            let unread_len =
                cursor.events.as_slice()[cursor.event_index].len() - cursor.event_offset;
            if count < unread_len {
                cursor.event_offset += count;
                return;
            }
            count -= unread_len;
            cursor.event_index += 1;
            cursor.event_offset = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_tail_yields_same_bytes_for_any_read_size() {
        let events = EncodedEvents::Many(
            ["left out", "one", "three", "4", "not this"]
                .map(|event| Bytes::from_static(event.as_bytes()))
                .into(),
        );
        let new_tail = || MessageTail::from_events(&events, 1, 3);

        for read_size in 1..12 {
            let mut tail = new_tail();
            let mut output = Vec::new();
            while tail.has_remaining() {
                let chunk = tail.copy_to_bytes(read_size.min(tail.remaining()));
                output.extend_from_slice(&chunk);
            }
            assert_eq!(output, b"onethree4");
            assert_eq!(tail.chunk(), b"");
        }

        let tail = new_tail();
        for (slice_count, expected) in [(0, ""), (1, "one"), (2, "onethree"), (9, "onethree4")] {
            let mut slices = [IoSlice::new(&[]); 9];
            let filled_count = tail.chunks_vectored(&mut slices[..slice_count]);
            let output: Vec<u8> =
                slices[..filled_count].iter().flat_map(|slice| slice.to_vec()).collect();
            assert_eq!(output, expected.as_bytes());
        }
    }
}
