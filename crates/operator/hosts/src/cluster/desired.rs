//! The certificates and settings that follow from the cluster file.
//!
//! A certificate is issued only if the directory lacks a current one, so the same file always
//! yields the same result.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use jiff::{SignedDuration, Timestamp};
use mainstay_local_host::files::list_dir;

use super::authority::{CERT_FILE, CertificateAuthority};
use super::instructions;
use super::output::OutputDir;
use super::protocol::{CERTIFICATE_FILES, HostFiles};
use super::settings::{self, SETTINGS_FILE, Variables};
use super::spec::{
    ANONYMOUS_CLIENT, CLUSTER_FILE, ClusterSpec, HostSpec, MEMBER_COMMON_NAME, ROOT_USER, VERSION,
};
use crate::host_address::HostAddress;

/// The cluster file as it was last applied. Once it exists, empty hosts mean missing data.
pub(super) const APPLIED_FILE: &str = "applied.yaml";
/// Members warn for the same period.
const EXPIRY_WARNING_PERIOD: SignedDuration = SignedDuration::from_hours(30 * 24);

pub(super) struct DesiredCluster {
    pub(super) spec: ClusterSpec,
    /// The text of the cluster file, of which each host keeps a copy.
    pub(super) text: String,
    pub(super) hosts: BTreeMap<HostAddress, DesiredHost>,
    /// Warnings and reminders for the administrator.
    pub(super) notes: Vec<String>,
}

pub(super) struct DesiredHost {
    pub(super) certificates: HostFiles,
    pub(super) variables: Variables,
}

impl DesiredCluster {
    /// Returns the versions of the cluster file that were last applied or written for the hosts.
    pub(super) fn read_earlier_texts(output: &OutputDir) -> Result<Vec<String>> {
        let mut texts = Vec::from_iter(output.read(APPLIED_FILE)?);
        for (name, _) in list_dir(&output.root().join("hosts")) {
            texts.extend(output.read(&format!("hosts/{name}/{CLUSTER_FILE}")).ok().flatten());
        }
        Ok(texts)
    }

    /// Reads and validates the cluster file, and queues all files that are out of date.
    pub(super) fn load(output: &mut OutputDir, ca_key: Option<&Path>) -> Result<DesiredCluster> {
        let (spec, text) = ClusterSpec::load(output)?;
        let path = output.root().join(CLUSTER_FILE);
        let path = path.display();
        ensure!(
            spec.version == VERSION,
            "{path} has version {0}, but this is Mainstay {VERSION}. Run the mainstay-operator of \
             {0}, or change the file to install {VERSION}",
            spec.version
        );
        let ca = CertificateAuthority::open(output, ca_key, spec.expiry()?)?;

        let mut hosts = BTreeMap::new();
        for host in &spec.hosts {
            let dir = format!("hosts/{}", host.address);
            let variables =
                settings::collect(&spec, host).with_context(|| format!("{path} is invalid"))?;
            output.add(&format!("{dir}/{SETTINGS_FILE}"), settings::render(&variables));
            output.add(&format!("{dir}/{CLUSTER_FILE}"), text.clone());
            let certificates = issue_for_host(&spec, host, &ca, output)?;
            hosts.insert(host.address.clone(), DesiredHost { certificates, variables });
        }

        let mut notes = issue_for_clients(&spec, &ca, output)?;
        notes.extend(collect_warnings(&spec, &ca)?);
        output.add("etcdctl.env", instructions::render_etcdctl_env(output.root(), &spec)?);
        output.add("clients.txt", instructions::render_client_settings(&spec));
        Ok(DesiredCluster { spec, text, hosts, notes })
    }
}

fn issue_for_host(
    spec: &ClusterSpec,
    host: &HostSpec,
    ca: &CertificateAuthority,
    output: &mut OutputDir,
) -> Result<HostFiles> {
    let dir = format!("hosts/{}", host.address);
    let mut names = BTreeSet::from(["localhost", "127.0.0.1", "::1"].map(String::from));
    names.insert(host.address.to_string());
    names.extend(spec.certificates.alt_names.iter().map(HostAddress::to_string));

    output.add(&format!("{dir}/{CERT_FILE}"), ca.trusted_pem());
    ca.ensure_issued(output, &format!("{dir}/member"), Some(MEMBER_COMMON_NAME), &names)?;
    // As root, the supervisor can still change the membership once authentication is enabled.
    ca.ensure_issued(output, &format!("{dir}/supervisor"), Some(ROOT_USER), &BTreeSet::new())?;

    let mut files = HostFiles::new();
    for name in CERTIFICATE_FILES {
        files.insert(name.to_owned(), output.read(&format!("{dir}/{name}"))?.unwrap_or_default());
    }
    Ok(files)
}

/// Issues the clients' certificates. Returns what the administrator has to know about them.
fn issue_for_clients(
    spec: &ClusterSpec,
    ca: &CertificateAuthority,
    output: &mut OutputDir,
) -> Result<Vec<String>> {
    let mut notes = Vec::new();
    for client in spec.all_clients() {
        let dir = format!("clients/{client}");
        let user = (client != ANONYMOUS_CLIENT).then_some(client);
        output.add(&format!("{dir}/{CERT_FILE}"), ca.trusted_pem() + &ca.chain_pem);
        match ca.ensure_issued(output, &format!("{dir}/client"), user, &BTreeSet::new()) {
            // A lost key must not prevent the maintenance of the hosts.
            Err(error) if !ca.can_sign() => notes.push(format!("Warning: {error:#}.")),
            result => result?,
        }

        let is_new = |name: &&str| output.is_pending(&format!("{dir}/{name}"));
        if [CERT_FILE, "client.crt"].iter().any(is_new) {
            notes.push(format!("{dir} changes. Afterward, copy it to the clients that use it."));
        }
    }
    Ok(notes)
}

fn collect_warnings(spec: &ClusterSpec, ca: &CertificateAuthority) -> Result<Vec<String>> {
    let mut warnings = Vec::new();
    let count = spec.hosts.len();
    if count < 3 {
        warnings.push("with fewer than three hosts, every restart or failure is an outage".into());
    } else if count.is_multiple_of(2) {
        warnings.push(format!("{count} hosts tolerate only as many failures as {}", count - 1));
    }

    let date = ca.leaf_expiry.strftime("%Y-%m-%d");
    if ca.leaf_expiry < spec.expiry()? {
        warnings
            .push(format!("the CA and all certificates expire on {date}; see docs/guides/tls.md"));
    } else if ca.leaf_expiry < Timestamp::now() + EXPIRY_WARNING_PERIOD {
        warnings
            .push(format!("the certificates expire on {date}; enter a later date after `expire`"));
    }
    Ok(warnings.iter().map(|warning| format!("Warning: {warning}.")).collect())
}
