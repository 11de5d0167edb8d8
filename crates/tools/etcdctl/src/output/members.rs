//! Output of the commands that change the membership, the leader or the cluster version.

use mainstay_cli::json::Json;
use mainstay_proto::mainstaypb;
use mainstay_types::shell_quote;

use super::{
    Message, OutputFormat, PrintResult, Printer, pb, print_line, quote, unsupported_format_error,
};
use crate::json;

impl Printer {
    pub(crate) fn print_member_add(&self, response: &pb::MemberAddResponse) -> PrintResult {
        let member = response.member.clone().unwrap_or_default();
        let action = if member.is_learner { "added as learner to" } else { "added to" };
        let to_json = || json::from_member_response(response, self.use_hex);
        self.print_member_change(member.id, action, response.header.as_ref(), response, to_json)
    }

    pub(crate) fn print_member_remove(
        &self,
        id: u64,
        response: &pb::MemberRemoveResponse,
    ) -> PrintResult {
        let to_json = || json::from_member_response(response, self.use_hex);
        self.print_member_change(id, "removed from", response.header.as_ref(), response, to_json)
    }

    pub(crate) fn print_member_update(
        &self,
        id: u64,
        response: &pb::MemberUpdateResponse,
    ) -> PrintResult {
        let to_json = || json::from_member_response(response, self.use_hex);
        self.print_member_change(id, "updated in", response.header.as_ref(), response, to_json)
    }

    pub(crate) fn print_member_promote(
        &self,
        id: u64,
        response: &pb::MemberPromoteResponse,
    ) -> PrintResult {
        let to_json = || json::from_member_response(response, self.use_hex);
        self.print_member_change(id, "promoted in", response.header.as_ref(), response, to_json)
    }

    fn print_member_change(
        &self,
        id: u64,
        action: &str,
        header: Option<&pb::ResponseHeader>,
        message: &impl Message,
        to_json: impl Fn() -> Json,
    ) -> PrintResult {
        let cluster_id = header.map_or(0, |header| header.cluster_id);
        self.print_message(
            &format!("Member {id:16x} {action} cluster {cluster_id:16x}"),
            message,
            to_json,
        )
    }

    /// Prints the environment variables with which the new member must be started.
    pub(crate) fn print_new_member_env(
        &self,
        name: &str,
        peer_urls: &str,
        response: &pb::MemberAddResponse,
    ) {
        if self.format != OutputFormat::Simple {
            return;
        }

        let new_member_id = response.member.as_ref().map_or(0, |member| member.id);
        let mut initial_cluster = Vec::new();
        for member in &response.members {
            let name = if member.id == new_member_id { name } else { member.name.as_str() };
            initial_cluster.extend(member.peer_ur_ls.iter().map(|url| format!("{name}={url}")));
        }

        print_line("");
        print_line(&format_variable("ETCD_NAME", name));
        print_line(&format_variable("ETCD_INITIAL_CLUSTER", &initial_cluster.join(",")));
        print_line(&format_variable("ETCD_INITIAL_ADVERTISE_PEER_URLS", peer_urls));
        print_line(&format_variable("ETCD_INITIAL_CLUSTER_STATE", "existing"));
    }

    pub(crate) fn print_move_leader(
        &self,
        old_leader_id: u64,
        new_leader_id: u64,
        response: &pb::MoveLeaderResponse,
    ) -> PrintResult {
        let simple_output =
            format!("Leadership transferred from {old_leader_id:x} to {new_leader_id:x}");
        self.print_message(&simple_output, response, || json::from_message(response))
    }

    pub(crate) fn print_downgrade(
        &self,
        action: &str,
        response: &pb::DowngradeResponse,
    ) -> PrintResult {
        let simple_output =
            format!("Downgrade {action} success, cluster version {}", response.version);
        self.print_message(&simple_output, response, || json::from_message(response))
    }

    pub(crate) fn print_upgrade_finalize(
        &self,
        response: &mainstaypb::FinalizeResponse,
    ) -> PrintResult {
        let old_version = &response.previous_version;
        let new_version = &response.cluster_version;
        let simple_output = if old_version == new_version {
            format!("The cluster version is already {new_version}")
        } else {
            format!("Cluster version raised from {} to {new_version}", version_or_none(old_version))
        };
        self.print_message(&simple_output, response, || json::from_message(response))
    }

    /// Prints `simple_output`, JSON or protobuf. Fails for the fields and table formats.
    fn print_message(
        &self,
        simple_output: &str,
        message: &impl Message,
        to_json: impl Fn() -> Json,
    ) -> PrintResult {
        match self.format {
            OutputFormat::Simple => {
                print_line(simple_output);
                Ok(())
            }
            OutputFormat::Fields => Err(unsupported_format_error("fields")),
            OutputFormat::Json | OutputFormat::Protobuf | OutputFormat::Table => {
                self.print_encoded(message, |_| to_json())
            }
        }
    }

    pub(crate) fn print_upgrade_status(
        &self,
        response: &mainstaypb::StatusResponse,
    ) -> PrintResult {
        match self.format {
            OutputFormat::Simple | OutputFormat::Table => self.print_upgrade_summary(response),
            OutputFormat::Fields => self.print_upgrade_fields(response),
            OutputFormat::Json | OutputFormat::Protobuf => {
                return self.print_encoded(response, json::from_message);
            }
        }
        Ok(())
    }

    fn print_upgrade_summary(&self, response: &mainstaypb::StatusResponse) {
        let headers = ["ID", "NAME", "VERSION", "CLUSTER VERSION", "IS LEARNER"];
        let format_row = |member: &mainstaypb::MemberVersion| {
            vec![
                format!("{:x}", member.id),
                member.name.clone(),
                version_or_none(&member.server_version).to_owned(),
                version_or_none(&member.cluster_version).to_owned(),
                member.is_learner.to_string(),
            ]
        };
        self.print_rows(&headers, response.members.iter().map(format_row).collect());

        print_line(&format!("cluster version: {}", version_or_none(&response.cluster_version)));
        print_line(&format!("storage version: {}", version_or_none(&response.storage_version)));
        for upgrade_blocker in &response.holds {
            print_line(&format!("held: {upgrade_blocker}"));
        }
        if !response.target_version.is_empty()
            && response.target_version != response.cluster_version
        {
            print_line(&format!(
                "`etcdctl upgrade finalize` would set {}",
                response.target_version
            ));
        }
    }

    fn print_upgrade_fields(&self, response: &mainstaypb::StatusResponse) {
        self.print_header_fields(response.header.as_ref());
        print_line(&format!("\"ClusterVersion\" : {}", quote(response.cluster_version.as_bytes())));
        print_line(&format!("\"StorageVersion\" : {}", quote(response.storage_version.as_bytes())));
        print_line(&format!("\"TargetVersion\" : {}", quote(response.target_version.as_bytes())));
        for upgrade_blocker in &response.holds {
            print_line(&format!("\"Hold\" : {}", quote(upgrade_blocker.as_bytes())));
        }

        for member in &response.members {
            print_line(&format!("\"ID\" : {}", self.format_id(member.id)));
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

fn version_or_none(version: &str) -> &str {
    if version.is_empty() { "none" } else { version }
}

/// Formats an assignment with etcd's double quotes, unless a shell would change the value in them.
fn format_variable(name: &str, value: &str) -> String {
    let quoted_value = quote(value.as_bytes());
    if quoted_value.contains(['$', '`', '!', '\\']) {
        format!("{name}={}", shell_quote(value))
    } else {
        format!("{name}={quoted_value}")
    }
}
