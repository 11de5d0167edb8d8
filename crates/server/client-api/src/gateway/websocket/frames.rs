//! Decoding and encoding of websocket frames (RFC 6455).

use bytes::{Buf as _, Bytes, BytesMut};

/// Opcode of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Opcode {
    Continue = 0,
    Text = 1,
    Binary = 2,
    Close = 8,
    Ping = 9,
    Pong = 10,
}

impl Opcode {
    fn is_control(self) -> bool {
        self as u8 >= Opcode::Close as u8
    }
}

/// A frame from a client.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Frame {
    pub(crate) op: Opcode,
    /// Whether the frame is the last one of its message.
    pub(crate) last: bool,
    pub(crate) payload: Bytes,
}

/// Protocol error that ends a connection. The number is the close code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CloseReason {
    /// The client violated the protocol.
    Protocol = 1002,
    /// The message is too long.
    TooLong = 1009,
    /// Too many unfinished messages are buffered.
    TryAgainLater = 1013,
}

/// Takes the next frame of up to `max` bytes off `inbox`. Returns `None` if the frame is
/// incomplete.
pub(crate) fn take(inbox: &mut BytesMut, max: usize) -> Result<Option<Frame>, CloseReason> {
    let Some((&[first, second], rest)) = inbox.split_first_chunk() else { return Ok(None) };
    let op = match first & 0x0f {
        0 => Opcode::Continue,
        1 => Opcode::Text,
        2 => Opcode::Binary,
        8 => Opcode::Close,
        9 => Opcode::Ping,
        10 => Opcode::Pong,
        _ => return Err(CloseReason::Protocol),
    };
    let last = first & 0x80 != 0;
    // Reserved bits must be zero, because no extension was negotiated. Clients must mask their
    // frames.
    if first & 0x70 != 0 || second & 0x80 == 0 {
        return Err(CloseReason::Protocol);
    }
    let (len, long) = match second & 0x7f {
        126 => {
            let Some((len, _)) = rest.split_first_chunk() else { return Ok(None) };
            (u64::from(u16::from_be_bytes(*len)), 2)
        }
        127 => {
            let Some((len, _)) = rest.split_first_chunk() else { return Ok(None) };
            (u64::from_be_bytes(*len), 8)
        }
        short => (u64::from(short), 0),
    };
    if op.is_control() && (!last || len > CONTROL_BYTES_MAX) {
        return Err(CloseReason::Protocol);
    }
    let len = usize::try_from(len).ok().filter(|len| *len <= max).ok_or(CloseReason::TooLong)?;
    let head = 2 + long;
    if inbox.len() < head + MASK_BYTES + len {
        return Ok(None);
    }
    inbox.advance(head);
    let mut mask = [0; MASK_BYTES];
    inbox.copy_to_slice(&mut mask);
    let mut payload = inbox.split_to(len);
    for (byte, mask) in payload.iter_mut().zip(mask.iter().cycle()) {
        *byte ^= mask;
    }
    Ok(Some(Frame { op, last, payload: payload.freeze() }))
}

/// Maximum payload of a control frame.
const CONTROL_BYTES_MAX: u64 = 125;
const MASK_BYTES: usize = 4;

/// Encodes a server frame: a complete message, not masked.
pub(crate) fn encode(op: Opcode, payload: &[u8]) -> Vec<u8> {
    let mut frame = Vec::with_capacity(payload.len() + 10);
    frame.push(0x80 | op as u8);
    match (u8::try_from(payload.len()), u16::try_from(payload.len())) {
        (Ok(len), _) if len < 126 => frame.push(len),
        (_, Ok(len)) => {
            frame.push(126);
            frame.extend_from_slice(&len.to_be_bytes());
        }
        (_, Err(_)) => {
            frame.push(127);
            frame.extend_from_slice(&(payload.len() as u64).to_be_bytes());
        }
    }
    frame.extend_from_slice(payload);
    frame
}

#[cfg(test)]
mod tests {
    use super::*;

    fn masked(first: u8, payload: &[u8]) -> BytesMut {
        let mut frame = encode(Opcode::Text, payload);
        frame[0] = first;
        frame[1] |= 0x80;
        let head = frame.len() - payload.len();
        let mask = [1, 2, 3, 4];
        let hidden = payload.iter().zip(mask.iter().cycle()).map(|(byte, mask)| byte ^ mask);
        [&frame[..head], &mask].concat().into_iter().chain(hidden).collect()
    }

    #[test]
    fn frames_of_every_length_come_in_any_pieces() {
        for len in [0, 1, 125, 126, 127, 65_535, 65_536] {
            let payload = vec![7; len];
            let whole = masked(0x81, &payload);
            for cut in [1, 2, 5, whole.len() - 1] {
                let mut part = BytesMut::from(&whole[..cut]);
                assert_eq!(take(&mut part, 70_000), Ok(None), "{len} {cut}");
                part.extend_from_slice(&whole[cut..]);
                let frame = take(&mut part, 70_000).expect("right").expect("whole");
                assert_eq!((frame.op, frame.last), (Opcode::Text, true));
                assert_eq!(frame.payload, payload);
                assert!(part.is_empty());
            }
        }
    }

    #[test]
    fn invalid_frames_are_refused() {
        let refused = |bytes: &[u8]| take(&mut BytesMut::from(bytes), 1000).expect_err("refused");
        assert_eq!(refused(&[0x81, 0x05]), CloseReason::Protocol, "not masked");
        assert_eq!(refused(&[0xc1, 0x85]), CloseReason::Protocol, "compressed");
        assert_eq!(refused(&[0x83, 0x85]), CloseReason::Protocol, "an unknown kind");
        assert_eq!(refused(&[0x09, 0x80]), CloseReason::Protocol, "a ping in pieces");
        assert_eq!(refused(&[0x89, 0xfe, 0, 126]), CloseReason::Protocol, "a long ping");
        let endless = [0x82, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff];
        assert_eq!(refused(&endless), CloseReason::TooLong);
        assert_eq!(refused(&[0x82, 0xfe, 0x03, 0xe9]), CloseReason::TooLong);
    }
}
