//! DNS messages: encodes a query for SRV or PTR records, and parses the reply.

use domain::base::iana::{Class, Rcode};
use domain::base::name::{Label, ToName};
use domain::base::{Message, MessageBuilder, Name, ParsedName, ParsedRecord, Rtype};
use domain::rdata::{Ptr, Srv};

use super::SrvRecord;

/// Parsed reply of a name server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DnsReply {
    pub(super) code: Rcode,
    /// Whether the server truncated the reply because it was too long.
    pub(super) is_truncated: bool,
    /// SRV records in the reply.
    pub(super) records: Vec<SrvRecord>,
    /// Names in the PTR records of the reply, each with a trailing dot.
    pub(super) names: Vec<String>,
}

/// The bytes are not a valid message, or the name cannot be queried.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed")]
pub(super) struct MalformedMessage;

/// Encodes a recursive query for the records of `name`, which ends with a dot.
pub(super) fn encode_query(
    id: u16,
    name: &str,
    record_type: Rtype,
) -> Result<Vec<u8>, MalformedMessage> {
    let name = Name::vec_from_str(name).map_err(|_| MalformedMessage)?;
    let mut query = MessageBuilder::new_vec().question();
    query.header_mut().set_id(id);
    query.header_mut().set_rd(true);
    query.push((name, record_type)).map_err(|_| MalformedMessage)?;
    Ok(query.finish())
}

/// Returns whether `reply` has the id and the question of `query`.
pub(super) fn is_reply_to(reply: &[u8], query: &[u8]) -> bool {
    let Ok(reply) = Message::from_octets(reply) else { return false };
    let Ok(query) = Message::from_octets(query) else { return false };
    reply.is_answer(&query)
}

/// Decodes the response code and the SRV and PTR records of a reply.
pub(super) fn decode_reply(bytes: &[u8]) -> Result<DnsReply, MalformedMessage> {
    let message = Message::from_slice(bytes).map_err(|_| MalformedMessage)?;
    let code = message.header().rcode();
    let is_truncated = message.header().tc();
    let mut reply = DnsReply { code, is_truncated, records: Vec::new(), names: Vec::new() };
    for record in message.answer().map_err(|_| MalformedMessage)? {
        let result = match record {
            Ok(record) => reply.add_record(&record),
            Err(error) => Err(error),
        };
        if result.is_err() {
            // A truncated reply may stop in the middle of a record. The caller retries over TCP.
            return if is_truncated { Ok(reply) } else { Err(MalformedMessage) };
        }
    }
    Ok(reply)
}

impl DnsReply {
    /// Adds a record if its type is SRV or PTR.
    fn add_record(
        &mut self,
        record: &ParsedRecord<'_, [u8]>,
    ) -> Result<(), domain::base::wire::ParseError> {
        if record.class() != Class::IN {
            return Ok(());
        }

        if let Some(record) = record.to_record::<Srv<ParsedName<_>>>()? {
            let srv = record.data();
            let priority = srv.priority();
            let weight = srv.weight();
            let port = srv.port();
            self.records.push(SrvRecord {
                priority,
                weight,
                port,
                target: format_name(srv.target()),
            });
        } else if let Some(record) = record.to_record::<Ptr<ParsedName<_>>>()? {
            self.names.push(format_name(record.data().ptrdname()));
        }
        Ok(())
    }
}

/// Formats a name with a trailing dot. Unusual bytes are escaped with a backslash, so such names
/// later fail host name validation.
fn format_name(name: &impl ToName) -> String {
    let labels = name.iter_labels().filter(|label| !label.is_root()).map(Label::to_string);
    labels.collect::<Vec<_>>().join(".") + "."
}
