//! DNS messages: encodes a query for SRV or PTR records, and parses the reply.

use super::SrvRecord;

/// Parsed reply of a name server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DnsReply {
    /// Response code: 0 for success, or [`NAME_ERROR`].
    pub(super) code: u8,
    /// Whether the server cut the reply off because it was too long.
    pub(super) truncated: bool,
    /// SRV records in the reply.
    pub(super) records: Vec<SrvRecord>,
    /// Names in the PTR records of the reply, each with a final dot.
    pub(super) names: Vec<String>,
}

/// The bytes are not a valid message, or the name cannot be queried.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed")]
pub(super) struct Malformed;

/// Response code for a name that does not exist.
pub(super) const NAME_ERROR: u8 = 3;

/// Kinds of records: the name of an address, and a service.
pub(super) const PTR: u16 = 12;
pub(super) const SRV: u16 = 33;
const INTERNET: u16 = 1;
/// Length of a message's header.
const HEADER: usize = 12;
/// Longest name on the wire (RFC 1035, 2.3.4).
const NAME_BYTES_MAX: usize = 255;

/// Encodes a recursive query for the records of `name`, which ends with a dot.
pub(super) fn encode_query(id: u16, name: &str, kind: u16) -> Result<Vec<u8>, Malformed> {
    let mut out = Vec::with_capacity(HEADER + name.len() + 6);
    out.extend(id.to_be_bytes());
    out.extend([1, 0]);
    out.extend([0, 1, 0, 0, 0, 0, 0, 0]);
    for label in name.trim_end_matches('.').split('.') {
        match u8::try_from(label.len()) {
            Ok(len @ 1..=63) => out.push(len),
            _ => return Err(Malformed),
        }
        out.extend(label.as_bytes());
    }
    out.push(0);
    if out.len() - HEADER > NAME_BYTES_MAX {
        return Err(Malformed);
    }
    out.extend(kind.to_be_bytes());
    out.extend(INTERNET.to_be_bytes());
    Ok(out)
}

/// Returns whether `answer` is a reply to this query: its id, the response bit and the question
/// must match. The case of letters may differ.
pub(super) fn is_reply_to(answer: &[u8], id: u16, question: &[u8]) -> bool {
    let asked = &question[HEADER..];
    answer.len() >= HEADER
        && answer[..2] == id.to_be_bytes()
        && answer[2] & 0x80 != 0
        && answer[4..6] == [0, 1]
        && answer.get(HEADER..question.len()).is_some_and(|q| q.eq_ignore_ascii_case(asked))
}

/// Parses a reply.
pub(super) fn read(message: &[u8]) -> Result<DnsReply, Malformed> {
    let header: &[u8; HEADER] = message.first_chunk().ok_or(Malformed)?;
    let count = |at: usize| u16::from_be_bytes([header[at], header[at + 1]]);
    let mut reader = Reader { message, at: HEADER };
    for _ in 0..count(4) {
        reader.name()?;
        reader.skip(4)?;
    }
    let truncated = header[2] & 0x02 != 0;
    let code = header[3] & 0x0f;
    let mut reply = DnsReply { code, truncated, records: Vec::new(), names: Vec::new() };
    for _ in 0..count(6) {
        match reader.record(&mut reply) {
            Ok(()) => {}
            // The rest was cut off, and the query is repeated over TCP.
            Err(Malformed) if truncated => break,
            Err(Malformed) => return Err(Malformed),
        }
    }
    Ok(reply)
}

struct Reader<'a> {
    message: &'a [u8],
    at: usize,
}

impl Reader<'_> {
    fn skip(&mut self, bytes: usize) -> Result<&[u8], Malformed> {
        let end = self.at.checked_add(bytes).ok_or(Malformed)?;
        let found = self.message.get(self.at..end).ok_or(Malformed)?;
        self.at = end;
        Ok(found)
    }

    fn number(&mut self) -> Result<u16, Malformed> {
        let bytes = self.skip(2)?;
        Ok(u16::from_be_bytes([bytes[0], bytes[1]]))
    }

    /// Parses one record, and adds it to `reply` if its kind is SRV or PTR.
    fn record(&mut self, reply: &mut DnsReply) -> Result<(), Malformed> {
        self.name()?;
        let kind = (self.number()?, self.number()?);
        self.skip(4)?;
        let len = usize::from(self.number()?);
        let end = self.at + len;
        match kind {
            (SRV, INTERNET) => {
                let (priority, weight, port) = (self.number()?, self.number()?, self.number()?);
                reply.records.push(SrvRecord { priority, weight, port, target: self.name()? });
            }
            (PTR, INTERNET) => reply.names.push(self.name()?),
            _ => return self.skip(len).map(drop),
        }
        if self.at == end { Ok(()) } else { Err(Malformed) }
    }

    /// Parses a name, and ends it with a dot. Pointers must lead backwards, which excludes endless
    /// loops. Bytes that are not ASCII become `?`, which no host name contains.
    fn name(&mut self) -> Result<String, Malformed> {
        let mut text = String::new();
        let mut at = self.at;
        let mut after = None;
        let mut bytes = 1;
        loop {
            let len = *self.message.get(at).ok_or(Malformed)?;
            match len {
                0 => {
                    self.at = after.unwrap_or(at + 1);
                    return Ok(if text.is_empty() { ".".to_owned() } else { text });
                }
                1..=63 => {
                    let from = at + 1;
                    at = from + usize::from(len);
                    bytes += usize::from(len) + 1;
                    if bytes > NAME_BYTES_MAX {
                        return Err(Malformed);
                    }
                    let label = self.message.get(from..at).ok_or(Malformed)?;
                    // A dot inside a label would split the label in two.
                    let sign = |&b: &u8| if b.is_ascii_graphic() && b != b'.' { b } else { b'?' };
                    text.extend(label.iter().map(|b| char::from(sign(b))));
                    text.push('.');
                }
                0xc0..=0xff => {
                    let low = *self.message.get(at + 1).ok_or(Malformed)?;
                    after.get_or_insert(at + 2);
                    let to = usize::from(len & 0x3f) << 8 | usize::from(low);
                    if to >= at {
                        return Err(Malformed);
                    }
                    at = to;
                }
                _ => return Err(Malformed),
            }
        }
    }
}
