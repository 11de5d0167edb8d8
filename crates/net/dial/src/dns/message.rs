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

/// Encodes a recursive query for the records of `name`, which ends with a dot.
pub(super) fn encode_query(id: u16, name: &str, kind: Rtype) -> Result<Vec<u8>, Malformed> {
    let name = Name::vec_from_str(name).map_err(|_| Malformed)?;
    let mut query = MessageBuilder::new_vec().question();
    query.header_mut().set_id(id);
    query.header_mut().set_rd(true);
    query.push((name, kind)).map_err(|_| Malformed)?;
    Ok(query.finish())
}

/// Returns whether `reply` has the id and the question of `query`.
pub(super) fn is_reply_to(reply: &[u8], query: &[u8]) -> bool {
    let [reply, query] = [reply, query].map(Message::from_octets);
    matches!((reply, query), (Ok(reply), Ok(query)) if reply.is_answer(&query))
}

/// Parses a reply.
pub(super) fn read(bytes: &[u8]) -> Result<DnsReply, Malformed> {
    let message = Message::from_slice(bytes).map_err(|_| Malformed)?;
    let code = message.header().rcode();
    let truncated = message.header().tc();
    let mut reply = DnsReply { code, truncated, records: Vec::new(), names: Vec::new() };
    let mut records = message.answer().map_err(|_| Malformed)?;
    match records.try_for_each(|record| reply.add(&record?)) {
        // The rest of a truncated reply comes over TCP.
        Err(_) if !truncated => Err(Malformed),
        _ => Ok(reply),
    }
}

impl DnsReply {
    /// Adds a record if its kind is SRV or PTR.
    fn add(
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
            self.records.push(SrvRecord { priority, weight, port, target: text(srv.target()) });
        } else if let Some(record) = record.to_record::<Ptr<ParsedName<_>>>()? {
            self.names.push(text(record.data().ptrdname()));
        }
        Ok(())
    }
}

/// Returns a name with its final dot. Unusual bytes get a backslash, which no host name contains.
fn text(name: &impl ToName) -> String {
    let labels = name.iter_labels().filter(|label| !label.is_root()).map(Label::to_string);
    labels.collect::<Vec<_>>().join(".") + "."
}
