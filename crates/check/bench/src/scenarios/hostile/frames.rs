//! Encodes the HTTP/2 frames of hostile clients.

/// Returns the connection preface with settings. The window is the largest possible, or 0.
pub(super) fn preface(window: u32) -> Vec<u8> {
    let mut settings = vec![0, 4];
    settings.extend(window.to_be_bytes());
    let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    bytes.extend(frame(4, 0, 0, &settings));
    if window > 0 {
        bytes.extend(frame(8, 0, 0, &0x7ff0_0000_u32.to_be_bytes()));
    }
    bytes
}

/// Encodes a frame.
pub(super) fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let [_, high, middle, low] = u32::try_from(payload.len()).unwrap_or(0).to_be_bytes();
    let mut bytes = vec![high, middle, low, kind, flags];
    bytes.extend(stream.to_be_bytes());
    bytes.extend(payload);
    bytes
}

/// Encodes the headers of a gRPC call as literals without indexing.
pub(super) fn headers(path: &str) -> Vec<u8> {
    let mut block = vec![0x83, 0x86];
    literal(&mut block, 4, path);
    literal(&mut block, 1, "bench");
    // The index of content-type, 31, needs a second byte.
    block.extend([0x0f, 16]);
    string(&mut block, "application/grpc");
    block.push(0);
    string(&mut block, "te");
    string(&mut block, "trailers");
    block
}

fn literal(block: &mut Vec<u8>, name: u8, value: &str) {
    block.push(name);
    string(block, value);
}

/// Encodes a string of fewer than 127 bytes.
fn string(block: &mut Vec<u8>, text: &str) {
    block.push(text.len() as u8);
    block.extend(text.as_bytes());
}

/// Encodes headers that refer 1,000 times to one long entry of the dynamic table. The first call of
/// a connection adds this entry.
pub(super) fn header_bomb(path: &str, first: bool) -> Vec<u8> {
    let mut block = headers(path);
    if first {
        block.push(0x40);
        string(&mut block, "x");
        // The length 3,900 is encoded as 127 and two bytes for the rest.
        let rest = 3_900 - 127;
        block.extend([0x7f, (rest & 0x7f) as u8 | 0x80, (rest >> 7) as u8]);
        block.extend(std::iter::repeat_n(b'v', 3_900));
    }
    // Index of the newest entry in the dynamic table.
    block.extend(std::iter::repeat_n(0x80 | 62, 1_000));
    block
}

/// Types of frames, and flags.
pub(super) const DATA: u8 = 0;
pub(super) const HEADERS: u8 = 1;
pub(super) const RST: u8 = 3;
pub(super) const SETTINGS: u8 = 4;
pub(super) const PING: u8 = 6;
pub(super) const CONTINUATION: u8 = 9;
pub(super) const END_HEADERS: u8 = 4;
pub(super) const END_STREAM: u8 = 1;
