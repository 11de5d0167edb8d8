//! Prints the results of all commands in each output form.

mod auth;
mod members;

use std::io::Write as _;
use std::time::Duration;

use mainstay_env_os::Blocking;
use mainstay_proto::prost::Message;
use mainstay_proto::{etcdserverpb as pb, mvccpb};
use mainstay_types::{format_bytes, format_duration};

use crate::error::{BAD_FEATURE, Failure};
use crate::json;
use mainstay_cli::json::{Json, Object};
use mainstay_cli::quote::{display_bytes, quote};
use mainstay_cli::table::table;

/// Forms of output.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OutputFormat {
    Fields,
    Json,
    Protobuf,
    Simple,
    Table,
}

/// Printer for replies in the selected form.
pub(crate) struct Printer {
    pub(crate) format: OutputFormat,
    pub(crate) hex: bool,
    pub(crate) value_only: bool,
}

/// Health of one endpoint.
pub(crate) struct Health {
    pub(crate) endpoint: String,
    pub(crate) took: Duration,
    pub(crate) error: Option<String>,
}

type PrintResult = Result<(), Failure>;

impl Printer {
    pub(crate) fn new(form: &str, hex: bool) -> Result<Printer, Failure> {
        let form = match form {
            "fields" => OutputFormat::Fields,
            "json" => OutputFormat::Json,
            "protobuf" => OutputFormat::Protobuf,
            "simple" => OutputFormat::Simple,
            "table" => OutputFormat::Table,
            _ => return Err(Failure::new(BAD_FEATURE, "unsupported output format")),
        };
        Ok(Printer { format: form, hex, value_only: false })
    }

    pub(crate) fn put(&self, r: &pb::PutResponse) -> PrintResult {
        match self.format {
            OutputFormat::Simple => {
                print_line("OK");
                self.simple_kvs(r.prev_kv.as_slice());
                Ok(())
            }
            OutputFormat::Fields => {
                self.header(r.header.as_ref());
                if let Some(kv) = &r.prev_kv {
                    self.fields_kv("Prev", kv);
                }
                Ok(())
            }
            _ => self.print_encoded(r, json::message),
        }
    }

    pub(crate) fn get(&self, r: &pb::RangeResponse) -> PrintResult {
        match self.format {
            OutputFormat::Simple => {
                self.simple_kvs(&r.kvs);
                Ok(())
            }
            OutputFormat::Fields => {
                self.header(r.header.as_ref());
                r.kvs.iter().for_each(|kv| self.fields_kv("", kv));
                print_line(&format!("\"More\" : {}", r.more));
                print_line(&format!("\"Count\" : {}", r.count));
                Ok(())
            }
            _ => self.print_encoded(r, json::message),
        }
    }

    pub(crate) fn del(&self, r: &pb::DeleteRangeResponse) -> PrintResult {
        match self.format {
            OutputFormat::Simple => {
                print_line(&r.deleted.to_string());
                self.simple_kvs(&r.prev_kvs);
                Ok(())
            }
            OutputFormat::Fields => {
                self.header(r.header.as_ref());
                print_line(&format!("\"Deleted\" : {}", r.deleted));
                r.prev_kvs.iter().for_each(|kv| self.fields_kv("Prev", kv));
                Ok(())
            }
            _ => self.print_encoded(r, json::message),
        }
    }

    pub(crate) fn txn(&self, r: &pb::TxnResponse) -> PrintResult {
        use pb::response_op::Response as R;
        match self.format {
            OutputFormat::Simple => print_line(if r.succeeded { "SUCCESS" } else { "FAILURE" }),
            OutputFormat::Fields => {
                self.header(r.header.as_ref());
                print_line(&format!("\"Succeeded\" : {}", r.succeeded));
            }
            _ => return self.print_encoded(r, json::message),
        }
        for op in &r.responses {
            if self.format == OutputFormat::Simple {
                print_line("");
            }
            match &op.response {
                Some(R::ResponseRange(r)) => self.get(r)?,
                Some(R::ResponsePut(r)) => self.put(r)?,
                Some(R::ResponseDeleteRange(r)) => self.del(r)?,
                Some(R::ResponseTxn(r)) => self.txn(r)?,
                None => print_line("unexpected response: none"),
            }
        }
        Ok(())
    }

    pub(crate) fn watch(&self, r: &pb::WatchResponse) -> PrintResult {
        let kind = |e: &mvccpb::Event| if e.r#type == 1 { "DELETE" } else { "PUT" };
        match self.format {
            OutputFormat::Simple => {
                for event in &r.events {
                    print_line(kind(event));
                    self.simple_kvs(event.prev_kv.as_slice());
                    self.simple_kvs(event.kv.as_slice());
                }
                Ok(())
            }
            OutputFormat::Fields => {
                self.header(r.header.as_ref());
                for event in &r.events {
                    print_line(&format!("\"Type\" : {}", kind(event)));
                    if let Some(kv) = &event.prev_kv {
                        self.fields_kv("Prev", kv);
                    }
                    if let Some(kv) = &event.kv {
                        self.fields_kv("", kv);
                    }
                }
                Ok(())
            }
            _ => self.print_encoded(r, json::watch),
        }
    }

    pub(crate) fn grant(&self, r: &pb::LeaseGrantResponse) -> PrintResult {
        let simple = format!("lease {:016x} granted with TTL({}s)", r.id, r.ttl);
        let fields = [("ID", self.lease(r.id)), ("TTL", r.ttl.to_string())];
        self.lease_reply(&simple, r.header.as_ref(), &fields, || json::grant(r))
    }

    pub(crate) fn revoke(&self, id: i64, r: &pb::LeaseRevokeResponse) -> PrintResult {
        let simple = format!("lease {id:016x} revoked");
        match self.format {
            OutputFormat::Protobuf => self.print_encoded(r, json::message),
            _ => self.lease_reply(&simple, r.header.as_ref(), &[], || json::message(r)),
        }
    }

    pub(crate) fn keep_alive(&self, r: &pb::LeaseKeepAliveResponse) -> PrintResult {
        let simple = format!("lease {:016x} keepalived with TTL({})", r.id, r.ttl);
        let fields = [("ID", self.lease(r.id)), ("TTL", r.ttl.to_string())];
        self.lease_reply(&simple, r.header.as_ref(), &fields, || json::keep_alive(r))
    }

    pub(crate) fn time_to_live(&self, r: &pb::LeaseTimeToLiveResponse, keys: bool) -> PrintResult {
        let mut simple = if r.granted_ttl == 0 && r.ttl == -1 {
            format!("lease {:016x} already expired", r.id)
        } else {
            let id = r.id;
            let granted = r.granted_ttl;
            let left = r.ttl;
            format!("lease {id:016x} granted with TTL({granted}s), remaining({left}s)")
        };
        let text = |k: &[u8]| String::from_utf8_lossy(k).into_owned();
        if keys && r.ttl != -1 {
            let keys: Vec<String> = r.keys.iter().map(|k| text(k)).collect();
            simple.push_str(&format!(", attached keys([{}])", keys.join(" ")));
        }
        let mut fields = vec![
            ("ID", self.lease(r.id)),
            ("TTL", r.ttl.to_string()),
            ("GrantedTTL", r.granted_ttl.to_string()),
        ];
        fields.extend(r.keys.iter().map(|k| ("Key", quote(k))));
        self.lease_reply(&simple, r.header.as_ref(), &fields, || json::time_to_live(r))
    }

    pub(crate) fn leases(&self, r: &pb::LeaseLeasesResponse) -> PrintResult {
        let mut simple = format!("found {} leases", r.leases.len());
        for lease in &r.leases {
            simple.push_str(&format!("\n{:016x}", lease.id));
        }
        let fields: Vec<_> = r.leases.iter().map(|l| ("ID", self.lease(l.id))).collect();
        self.lease_reply(&simple, r.header.as_ref(), &fields, || json::leases(r))
    }

    /// Prints a reply of a lease command. In protobuf form only the header is printed (a quirk of
    /// Go's embedding).
    fn lease_reply(
        &self,
        simple: &str,
        header: Option<&pb::ResponseHeader>,
        fields: &[(&str, String)],
        json: impl Fn() -> Json,
    ) -> PrintResult {
        match self.format {
            OutputFormat::Simple => print_line(simple),
            OutputFormat::Json => print_line(&json().line()),
            OutputFormat::Protobuf => {
                write(&header.map(Message::encode_to_vec).unwrap_or_default())
            }
            OutputFormat::Fields => {
                self.header(header);
                fields.iter().for_each(|(name, value)| print_line(&format!("{name:?} : {value}")));
            }
            OutputFormat::Table => return Err(unsupported("table")),
        }
        Ok(())
    }

    pub(crate) fn member_list(&self, r: &pb::MemberListResponse) -> PrintResult {
        match self.format {
            OutputFormat::Json => print_line(&json::members(r, self.hex).line()),
            OutputFormat::Protobuf => write(&r.encode_to_vec()),
            OutputFormat::Fields => {
                self.header(r.header.as_ref());
                for m in &r.members {
                    print_line(&format!("\"ID\" : {}", self.id(m.id)));
                    print_line(&format!("\"Name\" : {}", quote(m.name.as_bytes())));
                    for url in &m.peer_ur_ls {
                        print_line(&format!("\"PeerURL\" : {}", quote(url.as_bytes())));
                    }
                    for url in &m.client_ur_ls {
                        print_line(&format!("\"ClientURL\" : {}", quote(url.as_bytes())));
                    }
                    print_line(&format!("\"IsLearner\" : {}", m.is_learner));
                    print_line("");
                }
            }
            OutputFormat::Simple | OutputFormat::Table => {
                let head = ["ID", "STATUS", "NAME", "PEER ADDRS", "CLIENT ADDRS", "IS LEARNER"];
                let rows = r.members.iter().map(|m| {
                    let status = if m.name.is_empty() { "unstarted" } else { "started" };
                    vec![
                        format!("{:x}", m.id),
                        status.to_owned(),
                        m.name.clone(),
                        m.peer_ur_ls.join(","),
                        m.client_ur_ls.join(","),
                        m.is_learner.to_string(),
                    ]
                });
                self.rows(&head, rows.collect());
            }
        }
        Ok(())
    }

    pub(crate) fn health(&self, all: &[Health]) -> PrintResult {
        match self.format {
            OutputFormat::Simple => {
                for h in all {
                    let took = format_duration(h.took);
                    match &h.error {
                        None => print_line(&format!(
                            "{} is healthy: successfully committed proposal: took = {took}",
                            h.endpoint
                        )),
                        Some(error) => print_error(&format!(
                            "{} is unhealthy: failed to commit proposal: {error}",
                            h.endpoint
                        )),
                    }
                }
            }
            OutputFormat::Json => {
                let list = all.iter().map(|h| {
                    Object::default()
                        .text("endpoint", &h.endpoint)
                        .with("health", Json::Bool(h.error.is_none()))
                        .text("took", &format_duration(h.took))
                        .opt_text("error", h.error.as_deref().unwrap_or_default())
                        .end()
                });
                print_line(&Json::List(list.collect()).line());
            }
            OutputFormat::Fields => {
                for h in all {
                    print_line(&format!("\"Endpoint\" : {}", quote(h.endpoint.as_bytes())));
                    print_line(&format!("\"Health\" : {}", h.error.is_none()));
                    print_line(&format!("\"Took\" : {}", format_duration(h.took)));
                    print_line(&format!("\"Error\" : {}", h.error.as_deref().unwrap_or_default()));
                    print_line("");
                }
            }
            OutputFormat::Table => {
                let rows = all.iter().map(|h| {
                    let error = h.error.clone().unwrap_or_default();
                    let healthy = h.error.is_none().to_string();
                    vec![h.endpoint.clone(), healthy, format_duration(h.took), error]
                });
                self.rows(&["ENDPOINT", "HEALTH", "TOOK", "ERROR"], rows.collect());
            }
            OutputFormat::Protobuf => return Err(unsupported("protobuf")),
        }
        Ok(())
    }

    pub(crate) fn status(&self, all: &[(String, pb::StatusResponse)]) -> PrintResult {
        match self.format {
            OutputFormat::Json => {
                let list = all.iter().map(|(e, r)| json::of_endpoint(e, "Status", r)).collect();
                print_line(&Json::List(list).line());
            }
            OutputFormat::Fields => all.iter().for_each(|(e, r)| self.status_fields(e, r)),
            OutputFormat::Simple | OutputFormat::Table => {
                let rows = all.iter().map(|(e, r)| status_row(e, r)).collect();
                self.rows(&STATUS_HEAD, rows);
            }
            OutputFormat::Protobuf => return Err(unsupported("protobuf")),
        }
        Ok(())
    }

    /// Only the header has the term, as in etcd since 3.7.2.
    fn status_fields(&self, endpoint: &str, r: &pb::StatusResponse) {
        self.header(r.header.as_ref());
        let downgrade = r.downgrade_info.clone().unwrap_or_default();
        for (name, value) in [
            ("Version", quote(r.version.as_bytes())),
            ("StorageVersion", quote(r.storage_version.as_bytes())),
            ("DBSize", r.db_size.to_string()),
            ("DBSizeInUse", r.db_size_in_use.to_string()),
            ("DBSizeQuota", r.db_size_quota.to_string()),
            ("Leader", self.id(r.leader)),
            ("IsLearner", r.is_learner.to_string()),
            ("RaftIndex", r.raft_index.to_string()),
            ("RaftAppliedIndex", r.raft_applied_index.to_string()),
            ("Errors", format!("[{}]", r.errors.join(" "))),
            ("Endpoint", quote(endpoint.as_bytes())),
            ("DowngradeTargetVersion", quote(downgrade.target_version.as_bytes())),
            ("DowngradeEnabled", downgrade.enabled.to_string()),
        ] {
            print_line(&format!("{name:?} : {value}"));
        }
        print_line("");
    }

    pub(crate) fn hash_kv(&self, all: &[(String, pb::HashKvResponse)]) -> PrintResult {
        match self.format {
            OutputFormat::Json => {
                let list = all.iter().map(|(e, r)| json::of_endpoint(e, "HashKV", r)).collect();
                print_line(&Json::List(list).line());
            }
            OutputFormat::Fields => {
                for (endpoint, r) in all {
                    self.header(r.header.as_ref());
                    print_line(&format!("\"Endpoint\" : {endpoint:?}"));
                    print_line(&format!("\"Hash\" : {}", r.hash));
                    print_line(&format!("\"HashRevision\" : {}", r.hash_revision));
                }
            }
            OutputFormat::Simple | OutputFormat::Table => {
                let row = |(endpoint, r): &(String, pb::HashKvResponse)| {
                    vec![endpoint.clone(), r.hash.to_string(), r.hash_revision.to_string()]
                };
                self.rows(&["ENDPOINT", "HASH", "HASH REVISION"], all.iter().map(row).collect());
            }
            OutputFormat::Protobuf => return Err(unsupported("protobuf")),
        }
        Ok(())
    }

    pub(crate) fn alarms(&self, r: &pb::AlarmResponse) -> PrintResult {
        let name =
            |alarm: i32| pb::AlarmType::try_from(alarm).map_or("UNKNOWN", |a| a.as_str_name());
        match self.format {
            OutputFormat::Simple => {
                for a in &r.alarms {
                    print_line(&format!("memberID:{} alarm:{} ", a.member_id, name(a.alarm)));
                }
                Ok(())
            }
            OutputFormat::Fields => {
                self.header(r.header.as_ref());
                for a in &r.alarms {
                    print_line(&format!("\"MemberID\" : {}", self.id(a.member_id)));
                    print_line(&format!("\"AlarmType\" : {}", name(a.alarm)));
                    print_line("");
                }
                Ok(())
            }
            _ => self.print_encoded(r, json::message),
        }
    }

    fn print_encoded<M: Message>(&self, message: &M, json: impl Fn(&M) -> Json) -> PrintResult {
        match self.format {
            OutputFormat::Json => print_line(&json(message).line()),
            OutputFormat::Protobuf => write(&message.encode_to_vec()),
            OutputFormat::Table => return Err(unsupported("table")),
            OutputFormat::Simple | OutputFormat::Fields => {
                unreachable!("each caller prints these itself")
            }
        }
        Ok(())
    }

    fn rows(&self, head: &[&str], rows: Vec<Vec<String>>) {
        if self.format == OutputFormat::Table {
            print_line(&table(head, &rows));
        } else {
            rows.iter().for_each(|row| print_line(&row.join(", ")));
        }
    }

    fn header(&self, header: Option<&pb::ResponseHeader>) {
        let h = header.cloned().unwrap_or_default();
        print_line(&format!("\"ClusterID\" : {}", self.id(h.cluster_id)));
        print_line(&format!("\"MemberID\" : {}", self.id(h.member_id)));
        if h.revision > 0 {
            print_line(&format!("\"Revision\" : {}", h.revision));
        }
        print_line(&format!("\"RaftTerm\" : {}", h.raft_term));
    }

    fn fields_kv(&self, prefix: &str, kv: &mvccpb::KeyValue) {
        print_line(&format!("\"{prefix}Key\" : {}", quote(&kv.key)));
        print_line(&format!("\"{prefix}CreateRevision\" : {}", kv.create_revision));
        print_line(&format!("\"{prefix}ModRevision\" : {}", kv.mod_revision));
        print_line(&format!("\"{prefix}Version\" : {}", kv.version));
        print_line(&format!("\"{prefix}Value\" : {}", quote(&kv.value)));
        print_line(&format!("\"{prefix}Lease\" : {}", self.lease(kv.lease)));
    }

    fn simple_kvs(&self, kvs: &[mvccpb::KeyValue]) {
        let mut out = Vec::new();
        for kv in kvs {
            if !self.value_only {
                out.extend(display_bytes(&kv.key, self.hex));
                out.push(b'\n');
            }
            out.extend(display_bytes(&kv.value, self.hex));
            out.push(b'\n');
        }
        write(&out);
    }

    fn id(&self, id: u64) -> String {
        if self.hex { format!("{id:x}") } else { id.to_string() }
    }

    fn lease(&self, id: i64) -> String {
        if self.hex { format!("{id:016x}") } else { id.to_string() }
    }
}

const STATUS_HEAD: [&str; 16] = [
    "ENDPOINT",
    "ID",
    "VERSION",
    "STORAGE VERSION",
    "DB SIZE",
    "IN USE",
    "PERCENTAGE NOT IN USE",
    "QUOTA",
    "IS LEADER",
    "IS LEARNER",
    "RAFT TERM",
    "RAFT INDEX",
    "RAFT APPLIED INDEX",
    "ERRORS",
    "DOWNGRADE TARGET VERSION",
    "DOWNGRADE ENABLED",
];

fn status_row(endpoint: &str, r: &pb::StatusResponse) -> Vec<String> {
    let member = r.header.as_ref().map_or(0, |h| h.member_id);
    let downgrade = r.downgrade_info.clone().unwrap_or_default();
    let used = if r.db_size > 0 { r.db_size_in_use * 100 / r.db_size } else { 100 };
    vec![
        endpoint.to_owned(),
        format!("{member:x}"),
        r.version.clone(),
        r.storage_version.clone(),
        format_bytes(r.db_size.max(0).unsigned_abs()),
        format_bytes(r.db_size_in_use.max(0).unsigned_abs()),
        format!("{}%", 100 - used),
        format_bytes(r.db_size_quota.max(0).unsigned_abs()),
        (r.leader == member).to_string(),
        r.is_learner.to_string(),
        r.raft_term.to_string(),
        r.raft_index.to_string(),
        r.raft_applied_index.to_string(),
        r.errors.join(", "),
        downgrade.target_version,
        downgrade.enabled.to_string(),
    ]
}

fn unsupported(form: &str) -> Failure {
    Failure::new(BAD_FEATURE, format!("{form} not supported as output format"))
}

/// Prints a line on standard output.
pub(crate) fn print_line(line: &str) {
    write(format!("{line}\n").as_bytes());
}

/// Exit code that a shell shows for a program that SIGPIPE has ended.
const BROKEN_PIPE: i32 = 128 + 13;

/// Writes bytes to standard output. If the reader has closed the pipe, the program ends, as etcd's
/// does. Any other error, such as a full disk, is ignored, also as in etcd.
pub(crate) fn write(bytes: &[u8]) {
    let mut out = Blocking(std::io::stdout().lock());
    let written = out.write_all(bytes).and_then(|()| out.flush());
    if written.is_err_and(|error| error.kind() == std::io::ErrorKind::BrokenPipe) {
        std::process::exit(BROKEN_PIPE);
    }
}

/// Prints a line on standard error. Errors are ignored, because a closed reader must not end a
/// command that holds a lock.
pub(crate) fn print_error(line: &str) {
    let _ = writeln!(std::io::stderr(), "{line}");
}
