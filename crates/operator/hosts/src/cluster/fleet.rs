//! The sessions with all hosts, and the comparison of each host with the cluster file.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use mainstay_local_host::terminal::print_line;
use mainstay_local_host::wait::poll_until;
use mainstay_operator_plan::cluster::{ClusterSurvey, SurveyedHost};
use mainstay_restore::{
    DataFacts, RestoreObservation, RestoreProgress, RestoreRecord, new_old_data_name,
};
use mainstay_types::shell_quote;

use super::authority::{CERT_FILE, is_trusted};
use super::binaries::{Binaries, digest_text};
use super::desired::{DesiredCluster, DesiredHost};
use super::protocol::{AgentRequest, HostReport, KEEPALIVE_INTERVAL, SILENCE_MAX};
use super::settings::{self, HOST_DIR, HOST_LIST_VARIABLE, SETTINGS_FILE, Variables};
use super::spec::{CLUSTER_FILE, ClusterSpec};
use super::ssh::{AgentSession, ConnectionError};
use crate::host_address::{CLIENT_PORT, HostAddress, PEER_PORT};

const UNIT_TEMPLATE: &str = include_str!("../../../../../deploy/etcd-supervised.service");
// These variables let the environment of a process show everything that needs a restart.
const UNIT_VARIABLE: &str = "MAINSTAY_UNIT_DIGEST";
const CA_VARIABLE: &str = "MAINSTAY_CA_DIGEST";
const NAMES_VARIABLE: &str = "MAINSTAY_SETTING_NAMES";
/// Certificates and the revision after a restore both depend on the clock.
const CLOCK_SKEW_MAX_SECS: i64 = 3600;

pub(super) struct Fleet<'a> {
    pub(super) desired: &'a DesiredCluster,
    pub(super) binaries: &'a Binaries,
    pub(super) timeout: Duration,
    /// The desired hosts in the order of the file, followed by those that are leaving.
    pub(super) hosts: Vec<ConnectedHost>,
    /// Hosts that were dropped from the file and are dead or hang, with the reason.
    pub(super) absent_hosts: BTreeMap<HostAddress, String>,
    /// Hosts that were dropped from the file and have been uninstalled, with their state before that.
    pub(super) uninstalled_hosts: BTreeMap<HostAddress, HostReport>,
    /// The hosts from `--replace` that have not been replaced yet.
    pub(super) replaceable_hosts: BTreeSet<HostAddress>,
    pub(super) was_created: bool,
}

pub(super) struct ConnectedHost {
    pub(super) address: HostAddress,
    pub(super) agent: AgentSession,
    /// The host's state at the last survey.
    pub(super) report: HostReport,
    /// Whether an unfinished restore had moved data here when it was last observed.
    pub(super) has_moved_data: bool,
}

impl Fleet<'_> {
    /// Locks the hosts of the cluster file, and checks that they belong to this cluster.
    pub(super) fn connect_desired_hosts(&mut self) -> Result<()> {
        let spec = &self.desired.spec;
        // One at a time, because `ssh` may ask about a host key or a passphrase.
        for address in spec.addresses() {
            let host = self.open(address, &spec.ssh_destination(address));
            self.hosts.push(host.map_err(|error| name_host(address, error))?);
        }
        self.was_created |= self
            .hosts
            .iter()
            .any(|host| self.owns(host) && host.report.files.contains_key(SETTINGS_FILE));
        for host in &self.hosts {
            self.check_host(host).with_context(|| format!("cannot use {}", host.address))?;
        }
        Ok(())
    }

    /// Locks the hosts that are leaving. One that fails for any reason counts as absent.
    pub(super) fn connect_dropped_hosts(
        &mut self,
        applied_spec: Option<ClusterSpec>,
    ) -> Result<()> {
        for (address, destination) in self.find_dropped_hosts(applied_spec)? {
            match self.open(&address, &destination) {
                Ok(host) if self.owns(&host) => self.hosts.push(host),
                Ok(host) => ensure!(
                    host.report.conflict.is_none()
                        || !self
                            .compare()
                            .members()
                            .iter()
                            .any(|member| member.host == address.as_str()),
                    "{address} runs a member that this command did not create. Remove it with \
                     `etcdctl member remove`"
                ),
                Err(error) => {
                    self.absent_hosts.insert(address, format!("{error:#}"));
                }
            }
        }
        Ok(())
    }

    fn open(&self, address: &HostAddress, destination: &str) -> Result<ConnectedHost> {
        print_line(format_args!("Checking {address}"));
        let mut agent = AgentSession::open(destination, self.binaries, self.timeout)?;
        // By then, the agent of a run that was interrupted has exited.
        let lock_timeout = SILENCE_MAX + KEEPALIVE_INTERVAL;
        let try_lock = || agent.call::<bool>(&AgentRequest::Lock);
        let is_locked = poll_until(lock_timeout, try_lock, |is_locked| *is_locked)?;
        ensure!(
            is_locked,
            "another run is in progress, or this machine is known under two addresses"
        );

        let mut host = ConnectedHost {
            address: address.clone(),
            agent,
            report: HostReport::default(),
            has_moved_data: false,
        };
        host.refresh(self.binaries)?;

        let skew_secs = (host.report.unix_secs - jiff::Timestamp::now().as_second()).abs();
        ensure!(
            skew_secs <= CLOCK_SKEW_MAX_SECS || !self.desired.hosts.contains_key(address),
            "its clock differs from this machine's by {skew_secs} seconds"
        );
        Ok(host)
    }

    fn owns(&self, host: &ConnectedHost) -> bool {
        host.stored_spec().is_some_and(|spec| spec.id == self.desired.spec.id)
    }

    fn check_host(&self, host: &ConnectedHost) -> Result<()> {
        let ConnectedHost { address, report, .. } = host;
        let desired = &self.desired.hosts[address];
        ensure!(
            self.owns(host) || report.files.is_empty() && report.supervisor.is_none(),
            "it belongs to another cluster, according to {HOST_DIR}. Check the address. If that \
             cluster's directory is lost, run `mainstay-operator cluster import {}`",
            shell_quote(self.desired.spec.ssh_destination(address))
        );
        ensure!(
            self.owns(host) || self.was_created || report.member.is_none(),
            "it has the data of another cluster in {}. Check the address, or move the data away",
            settings::DATA_DIR
        );
        if let Some(problem) = &report.disk_problem {
            bail!("{problem}");
        }
        if let Some(conflict) = &report.conflict {
            bail!(
                "it has an etcd that this command did not create: {conflict}. Check the address. \
                 To keep that cluster, see docs/migration/rolling.md. Otherwise stop and disable it"
            );
        }
        ensure!(
            report.has_address || desired.variables["ETCD_LISTEN_PEER_URLS"] != address.peer_url(),
            "the machine that ssh reaches does not have this address. Behind NAT, see \
             docs/guides/tls.md"
        );

        // Hosts get their certificates one at a time, so old and new ones must accept each other.
        // That does not apply to certificates that already fail, for example after they expired.
        let old_files = report.files.get("member.crt").zip(report.files.get(CERT_FILE));
        if let Some((old_cert, old_ca)) = old_files.filter(|(cert, ca)| is_trusted(cert, ca))
            && !self.replaceable_hosts.contains(address)
        {
            ensure!(
                is_trusted(&desired.certificates["member.crt"], old_ca)
                    && is_trusted(old_cert, &desired.certificates[CERT_FILE]),
                "it uses another CA than this directory, and changing that at once would lock out \
                 members and clients. Follow each step of \"Change the CA\" in docs/guides/tls.md"
            );
        }
        Ok(())
    }

    /// Returns the SSH destinations of the hosts that the cluster knows, but the file lacks.
    fn find_dropped_hosts(
        &self,
        applied_spec: Option<ClusterSpec>,
    ) -> Result<BTreeMap<HostAddress, String>> {
        let mut destinations = BTreeMap::new();
        let members = self.hosts.iter().filter_map(|host| host.report.member.as_ref());
        for member in members.flat_map(|member| member.members.iter().flatten()) {
            let address = member.host.parse().context("a member has an unsupported peer URL")?;
            let destination = self.desired.spec.ssh_destination(&address);
            destinations.insert(address, destination);
        }
        for spec in self.hosts.iter().filter_map(ConnectedHost::stored_spec).chain(applied_spec) {
            for address in spec.addresses() {
                destinations.insert(address.clone(), spec.ssh_destination(address));
            }
        }
        destinations.retain(|address, _| !self.desired.hosts.contains_key(address));
        Ok(destinations)
    }

    /// Checks that the desired hosts can reach each other's ports.
    pub(super) fn check_network(&mut self) -> Result<()> {
        let spec = &self.desired.spec;
        for host in &mut self.hosts[..spec.hosts.len()] {
            let source = host.address.clone();
            for target in spec.addresses() {
                for port in [CLIENT_PORT, PEER_PORT] {
                    let request = AgentRequest::ProbePort { address: target.clone(), port };
                    if let Some(reason) = host.agent.call::<Option<String>>(&request)? {
                        bail!(
                            "{source} cannot reach port {port} of {target}: {reason}. Check the firewall"
                        );
                    }
                }
            }
        }
        Ok(())
    }

    /// Returns whether any host gets a response from the peer port at `address`.
    pub(super) fn is_member_responding(&mut self, address: &HostAddress) -> Result<bool> {
        for host in &mut self.hosts[..self.desired.hosts.len()] {
            if host.agent.call(&AgentRequest::ProbeMember(address.clone()))? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Continues without a leaving host that has failed.
    pub(super) fn give_up_host(&mut self, address: &HostAddress, error: &anyhow::Error) {
        self.hosts.retain(|host| host.address != *address);
        self.absent_hosts.insert(address.clone(), format!("{error:#}"));
    }

    /// Surveys the hosts, and returns how far the unfinished restore in `record` has got on them.
    pub(super) fn observe_restore(
        &mut self,
        record: Option<&RestoreRecord>,
    ) -> Result<RestoreObservation> {
        self.survey()?;
        let Some(record) = record else { return Ok(RestoreObservation::default()) };
        let mut parts: Vec<RestoreObservation> = Vec::new();
        for host in &mut self.hosts {
            let part = host.agent.call(&AgentRequest::ObserveRestore(record.clone()));
            parts.push(part.map_err(|error| name_host(&host.address, error))?);
        }

        let observed = RestoreObservation::combine(parts.iter().copied());
        for (host, part) in self.hosts.iter_mut().zip(parts) {
            // Once another cluster has served, the old data stays where it is.
            host.has_moved_data = observed.progress == RestoreProgress::Switching
                && part.progress == RestoreProgress::Switching;
        }
        Ok(observed)
    }

    /// Returns the hosts that have old data with this name, including those that have left.
    pub(super) fn find_old_data(&self, name: &str) -> Vec<&HostAddress> {
        let connected = self.hosts.iter().map(|host| (&host.address, &host.report));
        let reports = connected.chain(&self.uninstalled_hosts);
        let holders = reports.filter(|(_, report)| report.old_data.contains_key(name));
        holders.map(|(address, _)| address).collect()
    }

    /// Returns whether a host of the cluster file has old data with this name.
    pub(super) fn has_old_data(&self, name: &str) -> bool {
        self.find_old_data(name).iter().any(|address| self.desired.hosts.contains_key(address))
    }

    /// Returns whether a host of the cluster file has any old data.
    pub(super) fn has_any_old_data(&self) -> bool {
        self.hosts[..self.desired.hosts.len()].iter().any(|host| !host.report.old_data.is_empty())
    }

    /// Returns the name under which a reset sets the data aside. If an earlier one was interrupted,
    /// that is the name which it has begun to use, so that going back considers all copies.
    pub(super) fn choose_name_for_reset(&self) -> String {
        let current_id = self.compare().cluster_id();
        let reports = || self.hosts.iter().map(|host| &host.report);
        let uninstalled =
            reports().filter(|report| report.unit.is_none() && report.member.is_none());
        let newest = uninstalled.filter_map(|report| report.old_data.last_key_value()).max();
        let is_unfinished = |(name, cluster_id): &(&String, &Option<u64>)| {
            let has_conflict = |report: &HostReport| {
                report.member.is_some() && report.old_data.contains_key(*name)
            };
            (current_id.is_none() || current_id == **cluster_id) && !reports().any(has_conflict)
        };
        newest.filter(is_unfinished).map_or_else(new_old_data_name, |(name, _)| name.clone())
    }

    /// Returns the facts of a serving member, or else of the one with the highest revision.
    pub(super) fn read_current_facts(&mut self) -> Result<Option<DataFacts>> {
        let witness = self.compare().witness().map(|host| host.name.clone());
        self.read_latest_facts(|host| {
            let is_selected = witness.as_ref().is_none_or(|name| name == host.address.as_str());
            let is_wanted = is_selected && host.report.member.is_some();
            is_wanted.then(|| AgentRequest::ReadFacts(host.address.clone()))
        })
    }

    /// Returns the facts of the cluster from before an unfinished restore, wherever its data is now.
    pub(super) fn read_old_facts(
        &mut self,
        record: Option<&RestoreRecord>,
    ) -> Result<Option<DataFacts>> {
        self.read_latest_facts(|host| {
            Some(AgentRequest::ReadOldFacts(host.address.clone(), record?.clone()))
        })
    }

    fn read_latest_facts(
        &mut self,
        build_request: impl Fn(&ConnectedHost) -> Option<AgentRequest>,
    ) -> Result<Option<DataFacts>> {
        let mut all_facts = Vec::new();
        for host in &mut self.hosts {
            let Some(request) = build_request(host) else { continue };
            let facts: Option<DataFacts> =
                host.agent.call(&request).map_err(|error| name_host(&host.address, error))?;
            all_facts.extend(facts);
        }
        Ok(all_facts.into_iter().max_by_key(|facts| facts.revision))
    }

    /// Returns whether a host has the desired binaries and certificates.
    pub(super) fn is_installed(&self, name: &str) -> bool {
        self.compare().host(name).is_some_and(|host| host.is_installed)
    }

    pub(super) fn host(&mut self, name: &str) -> Result<&mut ConnectedHost> {
        let host = self.hosts.iter_mut().find(|host| host.address.as_str() == name);
        host.with_context(|| format!("there is no session with {name}"))
    }

    /// Inspects all hosts concurrently. Fails if the session with a desired host, and with it a lock,
    /// has been lost.
    pub(super) fn survey(&mut self) -> Result<ClusterSurvey> {
        let binaries = self.binaries;
        let results: Vec<(HostAddress, Result<()>)> = std::thread::scope(|scope| {
            let mut threads = Vec::new();
            for host in &mut self.hosts {
                threads.push(scope.spawn(move || (host.address.clone(), host.refresh(binaries))));
            }
            let results = threads.into_iter().map(|thread| thread.join());
            results.map(|result| result.expect("a refresh does not panic")).collect()
        });

        for (address, result) in results {
            let Err(error) = result else { continue };
            if self.desired.hosts.contains_key(&address) {
                return Err(name_host(&address, error));
            }
            print_line(format_args!("Note: {address} is leaving, and keeps its files: {error:#}"));
            self.give_up_host(&address, &error);
        }
        Ok(self.compare())
    }

    /// Returns the result of the last survey.
    pub(super) fn compare(&self) -> ClusterSurvey {
        let hosts = self.hosts.iter().map(|host| self.compare_host(host)).collect();
        ClusterSurvey { hosts, was_created: self.was_created }
    }

    fn compare_host(&self, host: &ConnectedHost) -> SurveyedHost {
        let ConnectedHost { address, report, .. } = host;
        let desired = self.desired.hosts.get(address);
        SurveyedHost {
            name: address.to_string(),
            is_desired: desired.is_some(),
            may_replace: self.replaceable_hosts.contains(address),
            is_installed: report.missing_binaries.is_empty() && self.has_certificates(host),
            is_configured: desired.is_some_and(|desired| {
                report.has_unit(&self.unit(), &self.settings(desired))
                    && report.files.get(CLUSTER_FILE) == Some(&self.desired.text)
                    && !report.has_other_binaries
            }),
            is_running: report.supervisor.is_some(),
            needs_restart: !self.list_changes(host).is_empty(),
            has_files: !report.files.is_empty(),
            member: report.member.clone(),
            has_moved_data: host.has_moved_data,
        }
    }

    pub(super) fn has_certificates(&self, host: &ConnectedHost) -> bool {
        let desired = self.desired.hosts.get(&host.address);
        let mut files = desired.iter().flat_map(|desired| &desired.certificates);
        files.all(|(name, contents)| host.report.files.get(name) == Some(contents))
    }

    /// Returns the names of everything that differs in a host's running unit. A setting comes with a
    /// description of the change, which has no secrets.
    pub(super) fn list_changes(&self, host: &ConnectedHost) -> BTreeMap<String, Option<String>> {
        let desired = self.desired.hosts.get(&host.address);
        let Some((desired, process)) = desired.zip(host.report.supervisor.as_ref()) else {
            return BTreeMap::new();
        };
        let variables = self.variables(desired);
        let old_names = process.variables.get(NAMES_VARIABLE).map_or("", String::as_str).split(',');

        let names = variables.keys().map(String::as_str).chain(old_names);
        let changed_names =
            names.filter(|name| variables.get(*name) != process.variables.get(*name));
        let reasons = changed_names.filter_map(|name| match name {
            HOST_LIST_VARIABLE | NAMES_VARIABLE => None,
            UNIT_VARIABLE => Some(("binaries".to_owned(), None)),
            // Connections that an old CA has verified would otherwise stay open.
            CA_VARIABLE => Some(("trusted CAs".to_owned(), None)),
            _ => {
                let old_value = process.variables.get(name);
                let change = settings::describe_change(name, old_value, variables.get(name));
                Some((settings::to_key(name), Some(change)))
            }
        });
        reasons.collect()
    }

    pub(super) fn unit(&self) -> String {
        UNIT_TEMPLATE.replace("/usr/bin", &self.binaries.host_dir)
    }

    pub(super) fn settings(&self, host: &DesiredHost) -> String {
        settings::render(&self.variables(host))
    }

    fn variables(&self, host: &DesiredHost) -> Variables {
        let names: Vec<&str> = host.variables.keys().map(String::as_str).collect();
        let mut variables = host.variables.clone();
        // A joining host must find the cluster even if all of its members are leaving.
        for ConnectedHost { address, .. } in &self.hosts[self.desired.hosts.len()..] {
            let entry = format!(",{address}={}", address.peer_url());
            variables.entry(HOST_LIST_VARIABLE.into()).or_default().push_str(&entry);
        }
        variables.insert(NAMES_VARIABLE.into(), names.join(","));
        variables.insert(UNIT_VARIABLE.into(), digest_text(&self.unit()));
        variables.insert(CA_VARIABLE.into(), digest_text(&host.certificates[CERT_FILE]));
        variables
    }
}

impl ConnectedHost {
    fn refresh(&mut self, binaries: &Binaries) -> Result<()> {
        let address = self.address.clone();
        let bin_dir = binaries.host_dir.clone().into();
        let request = AgentRequest::Inspect { address, bin_dir };
        self.report = self.agent.call(&request)?;
        Ok(())
    }

    fn stored_spec(&self) -> Option<ClusterSpec> {
        ClusterSpec::parse(self.report.files.get(CLUSTER_FILE)?).ok()
    }
}

/// Adds a host of the cluster file to an error, and what to do if it is dead or hangs.
pub(super) fn name_host(address: &HostAddress, error: anyhow::Error) -> anyhow::Error {
    if !error.is::<ConnectionError>() {
        return error.context(address.clone());
    }
    error.context(format!(
        "cannot reach {address}. To continue without it, delete it from {CLUSTER_FILE}"
    ))
}
