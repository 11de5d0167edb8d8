//! Output of the commands that change members, the leader or versions.

use mainstay_proto::mainstaypb;

use super::{Message, OutputFormat, PrintResult, Printer, pb, print_line, quote, unsupported};
use crate::json;
use mainstay_cli::json::Json;
use mainstay_cli::table::table;

impl Printer {
    pub(crate) fn member_add(&self, r: &pb::MemberAddResponse) -> PrintResult {
        let member = r.member.clone().unwrap_or_default();
        let word = if member.is_learner { "added as learner to" } else { "added to" };
        let json = || json::members(r, self.hex);
        self.member_changed(member.id, word, r.header.as_ref(), r, json)
    }

    pub(crate) fn member_remove(&self, id: u64, r: &pb::MemberRemoveResponse) -> PrintResult {
        let json = || json::members(r, self.hex);
        self.member_changed(id, "removed from", r.header.as_ref(), r, json)
    }

    pub(crate) fn member_update(&self, id: u64, r: &pb::MemberUpdateResponse) -> PrintResult {
        let json = || json::members(r, self.hex);
        self.member_changed(id, "updated in", r.header.as_ref(), r, json)
    }

    pub(crate) fn member_promote(&self, id: u64, r: &pb::MemberPromoteResponse) -> PrintResult {
        let json = || json::members(r, self.hex);
        self.member_changed(id, "promoted in", r.header.as_ref(), r, json)
    }

    fn member_changed(
        &self,
        id: u64,
        word: &str,
        header: Option<&pb::ResponseHeader>,
        message: &impl Message,
        json: impl Fn() -> Json,
    ) -> PrintResult {
        let cluster = header.map_or(0, |header| header.cluster_id);
        self.print_message(&format!("Member {id:16x} {word} cluster {cluster:16x}"), message, json)
    }

    /// Prints the environment variables that start the added member.
    pub(crate) fn print_start_variables(
        &self,
        name: &str,
        peer_urls: &str,
        r: &pb::MemberAddResponse,
    ) {
        if self.format != OutputFormat::Simple {
            return;
        }
        let added = r.member.as_ref().map_or(0, |member| member.id);
        let mut cluster = Vec::new();
        for member in &r.members {
            let name = if member.id == added { name } else { member.name.as_str() };
            cluster.extend(member.peer_ur_ls.iter().map(|url| format!("{name}={url}")));
        }
        print_line("");
        print_line(&format!("ETCD_NAME={}", quote(name.as_bytes())));
        print_line(&format!("ETCD_INITIAL_CLUSTER={}", quote(cluster.join(",").as_bytes())));
        print_line(&format!("ETCD_INITIAL_ADVERTISE_PEER_URLS={}", quote(peer_urls.as_bytes())));
        print_line("ETCD_INITIAL_CLUSTER_STATE=\"existing\"");
    }

    pub(crate) fn move_leader(
        &self,
        from: u64,
        to: u64,
        r: &pb::MoveLeaderResponse,
    ) -> PrintResult {
        let line = format!("Leadership transferred from {from:x} to {to:x}");
        self.print_message(&line, r, || json::message(r))
    }

    pub(crate) fn downgrade(&self, action: &str, r: &pb::DowngradeResponse) -> PrintResult {
        let line = format!("Downgrade {action} success, cluster version {}", r.version);
        self.print_message(&line, r, || json::message(r))
    }

    pub(crate) fn finalized(&self, r: &mainstaypb::FinalizeResponse) -> PrintResult {
        let from = &r.previous_version;
        let to = &r.cluster_version;
        let line = if from == to {
            format!("The cluster version is already {to}")
        } else {
            format!("Cluster version raised from {} to {to}", or_none(from))
        };
        self.print_message(&line, r, || json::message(r))
    }

    /// Prints one line, JSON or protobuf. Other forms are not supported.
    fn print_message(
        &self,
        line: &str,
        message: &impl Message,
        json: impl Fn() -> Json,
    ) -> PrintResult {
        match self.format {
            OutputFormat::Simple => {
                print_line(line);
                Ok(())
            }
            OutputFormat::Fields => Err(unsupported("fields")),
            OutputFormat::Json | OutputFormat::Protobuf | OutputFormat::Table => {
                self.print_encoded(message, |_| json())
            }
        }
    }

    pub(crate) fn upgrade(&self, r: &mainstaypb::StatusResponse) -> PrintResult {
        match self.format {
            OutputFormat::Simple | OutputFormat::Table => self.upgrade_lines(r),
            OutputFormat::Fields => self.upgrade_fields(r),
            OutputFormat::Json | OutputFormat::Protobuf => {
                return self.print_encoded(r, json::message);
            }
        }
        Ok(())
    }

    fn upgrade_lines(&self, r: &mainstaypb::StatusResponse) {
        let head = ["ID", "NAME", "VERSION", "CLUSTER VERSION", "IS LEARNER"];
        let row = |member: &mainstaypb::MemberVersion| {
            vec![
                format!("{:x}", member.id),
                member.name.clone(),
                or_none(&member.server_version).to_owned(),
                or_none(&member.cluster_version).to_owned(),
                member.is_learner.to_string(),
            ]
        };
        let rows: Vec<Vec<String>> = r.members.iter().map(row).collect();
        if self.format == OutputFormat::Table {
            print_line(&table(&head, &rows));
        } else {
            rows.iter().for_each(|row| print_line(&row.join(", ")));
        }
        print_line(&format!("cluster version: {}", or_none(&r.cluster_version)));
        print_line(&format!("storage version: {}", or_none(&r.storage_version)));
        r.holds.iter().for_each(|hold| print_line(&format!("held: {hold}")));
        if !r.target_version.is_empty() && r.target_version != r.cluster_version {
            print_line(&format!("`etcdctl upgrade finalize` would set {}", r.target_version));
        }
    }

    fn upgrade_fields(&self, r: &mainstaypb::StatusResponse) {
        self.header(r.header.as_ref());
        print_line(&format!("\"ClusterVersion\" : {}", quote(r.cluster_version.as_bytes())));
        print_line(&format!("\"StorageVersion\" : {}", quote(r.storage_version.as_bytes())));
        print_line(&format!("\"TargetVersion\" : {}", quote(r.target_version.as_bytes())));
        r.holds
            .iter()
            .for_each(|hold| print_line(&format!("\"Hold\" : {}", quote(hold.as_bytes()))));
        for member in &r.members {
            print_line(&format!("\"ID\" : {}", self.id(member.id)));
            print_line(&format!("\"Name\" : {}", quote(member.name.as_bytes())));
            print_line(&format!("\"Version\" : {}", quote(member.server_version.as_bytes())));
            print_line(&format!(
                "\"MemberClusterVersion\" : {}",
                quote(member.cluster_version.as_bytes())
            ));
            print_line(&format!("\"IsLearner\" : {}", member.is_learner));
            print_line("");
        }
    }
}

fn or_none(version: &str) -> &str {
    if version.is_empty() { "none" } else { version }
}
