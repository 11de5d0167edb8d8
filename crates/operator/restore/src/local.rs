//! The [`RestoreTarget`] that is the member of this host.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use futures_util::future::join_all;
use mainstay_cli::progress::start_spinner;
use mainstay_client::{ClientCredentials, ClientOptions};
use mainstay_config::Url;
use mainstay_etcd_admin::{EtcdClientPool, HEALTH_PATH, http_get};
use mainstay_local_host::crash;
use mainstay_local_host::process::block_on;
use mainstay_local_host::terminal::print_line;
use mainstay_local_host::wait::retry;
use mainstay_types::shell_quote;

use crate::newest_copy::{self, NewestData, OwnCopy};
use crate::{
    ApiServerKeys, Backup, BackupSource, ChangePreview, ConsentArgs, CurrentData, DataFacts,
    DecryptionCheck, MemberDir, MemberFacts, MemberSettings, RestoreIntent, RestoreObservation,
    RestoreProgress, RestoreRecord, RestoreTarget, StageOptions, StagedMember, StagingDir, WayBack,
    check_members_stopped, format_facts, is_responding, run_restore, stage_member,
};

/// How a deployment stops and starts its member. Each method can be repeated.
pub trait LocalDeployment {
    /// Returns the restore command with the flags that select this deployment.
    fn format_command(&self) -> String;

    /// Returns the command `etcdutl archive export` with the settings for `url`. Any file that it
    /// needs belongs in the staging directory, because this may be a dry run.
    fn build_export(&self, url: &str, _staging_dir: &StagingDir) -> Result<Command> {
        bail!("{url} cannot be restored directly. Run `etcdutl archive export` first")
    }

    /// Returns the command `etcdctl` with the flags that reach `current` from this host.
    fn format_etcdctl(&self, current: &CurrentData) -> String {
        current.format_etcdctl()
    }

    /// Chooses the settings that `backup` needs. This changes nothing.
    fn review(&mut self, _backup: &Backup) -> Result<()> {
        Ok(())
    }

    /// Returns the keys that Kubernetes' API server will have with those settings, or the reason why
    /// they are unknown.
    fn read_api_server_keys(&self) -> Result<ApiServerKeys> {
        ApiServerKeys::find_on_host()
    }

    /// Returns whether [`LocalDeployment::stop_other_members`] does anything.
    fn can_stop_other_members(&self) -> bool {
        false
    }

    /// Stops the members on other hosts.
    fn stop_other_members(&mut self) -> Result<()> {
        Ok(())
    }

    /// Saves the old and the new settings under the name of the record's old data.
    fn save_settings(&mut self, _record: &RestoreRecord) -> Result<()> {
        Ok(())
    }

    /// Continues with the new settings that an interrupted restore has saved.
    fn resume_settings(&mut self, _record: &RestoreRecord) -> Result<()> {
        Ok(())
    }

    /// Stops the member and its local clients, and waits until they have exited.
    fn stop(&mut self) -> Result<()>;

    /// Starts the member. Unless `may_wait` is set, it may never become ready.
    fn start_member(&mut self, may_wait: bool) -> Result<()>;

    /// Starts the local clients.
    fn start_clients(&mut self) -> Result<()> {
        Ok(())
    }

    /// Returns whether the local clients have been started.
    fn has_started_clients(&self) -> bool {
        true
    }

    /// Brings the other members back, or says how to.
    fn finish(&mut self, _intent: RestoreIntent) -> Result<()> {
        Ok(())
    }
}

/// A restore or an abort on this host.
pub struct LocalRestore<'a> {
    /// The backup, or `None` for an abort.
    pub source: Option<BackupSource>,
    /// The settings with which the member will start.
    pub settings: MemberSettings,
    /// The data directory that the member has used so far, which is usually the same.
    pub current_dir: MemberDir,
    /// The data directories of an unfinished restore, starting with that of the old member.
    pub recorded_dirs: Vec<MemberDir>,
    /// The directory of the [`RestoreRecord`].
    pub record_dir: PathBuf,
    /// The member's client URL, if it is not the one in the settings.
    pub endpoint: Option<String>,
    /// The client certificate and its key, if the member's own are not to be used.
    pub cert_and_key: Option<(PathBuf, PathBuf)>,
    /// The user who reads the current data, if the member requires one.
    pub credentials: Option<ClientCredentials>,
    /// The amount to add to the revision. By default, it is raised above every one that was issued.
    pub bump_revision: Option<u64>,
    /// The administrator's flags.
    pub consent: &'a ConsentArgs,
    /// The timeout of an ordinary step.
    pub timeout: Duration,
}

struct LocalTarget<'a> {
    restore: LocalRestore<'a>,
    deployment: &'a mut dyn LocalDeployment,
    staged: Option<StagedMember>,
    /// The members that must not be running, by their URLs.
    other_member_urls: Vec<Url>,
}

impl LocalRestore<'_> {
    /// Runs the restore or the abort.
    pub fn run(self, deployment: &mut dyn LocalDeployment) -> Result<()> {
        let dir = self.settings.data_dir.clone();
        let lock_dir = || {
            let name = dir.path().display();
            ensure!(dir.path().exists(), "mount {name}, or create it for the member's user");
            dir.check_member_can_move()?;
            dir.lock()
        };
        let _lock = lock_dir().context(LocalTarget::NO_CHANGE_NOTE)?;

        let source = self.source.clone();
        let consent = self.consent;
        let mut target =
            LocalTarget { restore: self, deployment, staged: None, other_member_urls: Vec::new() };
        let result = run_restore(&mut target, source.as_ref(), consent);
        // The next restore removes any remains.
        let _ = dir.clear_staging();
        result
    }
}

impl RestoreTarget for LocalTarget<'_> {
    const NO_CHANGE_NOTE: &'static str = "nothing was changed";

    fn record_dir(&self) -> &Path {
        &self.restore.record_dir
    }

    fn format_command(&self, argument: &str) -> String {
        format!("{} {argument}", self.deployment.format_command())
    }

    fn format_list_command(&self) -> String {
        format!(
            "mainstay-operator old-data list {}",
            shell_quote(self.restore.settings.data_dir.path())
        )
    }

    fn observe(&mut self, record: Option<&RestoreRecord>) -> Result<RestoreObservation> {
        let Some(record) = record else { return Ok(RestoreObservation::default()) };
        let restore = &self.restore;
        let parts = restore.recorded_dirs.iter().map(|dir| record.observe(dir));
        let mut observed = RestoreObservation::combine(parts.collect::<Result<Vec<_>>>()?);

        let dir = &restore.settings.data_dir;
        observed.is_in_use = observed.progress == RestoreProgress::Served
            && self.deployment.has_started_clients()
            && restore.check_serving(dir).is_ok()
            && restore.read_facts(dir).is_none_or(|facts| facts.revision > record.revision);
        Ok(observed)
    }

    fn review(&mut self, intent: RestoreIntent, record: Option<&RestoreRecord>) -> Result<()> {
        let restore = &mut self.restore;
        let old_member =
            record.and_then(|record| record.find_old_member(&restore.recorded_dirs[0]));
        match (intent, record) {
            (RestoreIntent::Resume, Some(record)) => {
                let facts = restore.read_facts(&restore.settings.data_dir);
                print_line(format_facts(&[("Current", facts.as_ref())]));
                self.deployment.resume_settings(record)
            }
            (RestoreIntent::Abort, _) => {
                let facts = old_member.and_then(|dir| restore.read_facts(&dir));
                print_line(format_facts(&[("Old data", facts.as_ref())]));
                Ok(())
            }
            (RestoreIntent::Retry, _) => {
                restore.current_dir = restore.recorded_dirs[0].clone();
                self.review_backup(old_member.as_ref())
            }
            _ => {
                let current_dir = restore.current_dir.clone();
                self.review_backup(Some(&current_dir))
            }
        }
    }

    fn put_back(&mut self, record: &RestoreRecord) -> Result<()> {
        self.stop()?;
        // The restored member is in the last directory.
        for dir in self.restore.recorded_dirs.iter().rev() {
            dir.check_unused()?;
            dir.put_back(record)?;
        }
        Ok(())
    }

    fn staged_member(&self) -> Result<&StagedMember> {
        self.staged.as_ref().context("nothing was staged")
    }

    fn prepare_record(&mut self, record: &RestoreRecord) -> Result<()> {
        self.deployment.stop_other_members()?;
        // A member may have started while the question was open.
        self.check_other_members_stopped()?;

        let restore = &mut self.restore;
        restore.recorded_dirs =
            vec![restore.current_dir.clone(), restore.settings.data_dir.clone()];
        restore.recorded_dirs.dedup();
        let record_dir = &restore.record_dir;
        fs::create_dir_all(record_dir).with_context(|| record_dir.display().to_string())?;
        self.deployment.save_settings(record)
    }

    fn stop(&mut self) -> Result<()> {
        self.deployment.stop()?;
        self.restore.current_dir.check_unused()?;
        self.restore.settings.data_dir.check_unused()
    }

    fn switch(&mut self, record: &RestoreRecord) -> Result<()> {
        let LocalRestore { current_dir, settings, .. } = &self.restore;
        if *current_dir != settings.data_dir {
            current_dir.set_member_aside(&record.old_data_name)?;
        }
        settings.data_dir.install_staged_member(&record.old_data_name).map(drop)
    }

    fn start(&mut self, intent: RestoreIntent, _record: &RestoreRecord) -> Result<()> {
        // The old member may be broken, or need its peers.
        let is_restored = intent != RestoreIntent::Abort;
        self.deployment.start_member(is_restored)?;
        if is_restored {
            self.restore.wait_until_serving()?;
        }
        crash::inject_after("start the member");
        self.deployment.start_clients()
    }

    fn report(&mut self, intent: RestoreIntent) -> Result<()> {
        let restore = &self.restore;
        let dir = &restore.settings.data_dir;
        if intent == RestoreIntent::Abort {
            let members = MemberFacts::read_file(&dir.db_path()).unwrap_or_default();
            if members.iter().filter(|member| !member.is_learner).count() > 1 {
                print_line(
                    "The old data is back. The member was not checked, because it needs a quorum. \
                     Start the other members with their own data.",
                );
                return self.deployment.finish(intent);
            }
            restore.wait_until_serving().context("the old data is back, but is not served")?;
        }

        let summary = restore.read_facts(dir).map_or("the data".into(), |facts| facts.summarize());
        print_line(format_args!("{} serves {summary}", restore.settings.config.name));
        self.deployment.finish(intent)
    }

    fn find_way_back(&self, record: &RestoreRecord) -> Option<WayBack> {
        let copy = self.restore.find_old_data(record)?;
        Some(WayBack {
            source: shell_quote(copy.path()),
            preparation: None,
            has_other_members: false,
        })
    }

    fn doubt_way_back(&self, record: &RestoreRecord) -> Option<String> {
        let copy = self.restore.find_old_data(record)?;
        newest_copy::doubt_copy(&copy, &DataFacts::read_outline(&copy).ok()?)
    }
}

impl LocalTarget<'_> {
    /// Stages and tries the backup, and compares it with the member in `current_dir`.
    fn review_backup(&mut self, current_dir: Option<&MemberDir>) -> Result<()> {
        let LocalRestore { source, settings, bump_revision, consent, timeout, .. } = &self.restore;
        let source = source.as_ref().context("no backup was requested")?;
        let accepted = &consent.accept;
        let spinner = start_spinner("Checking the backup");
        let staging_dir = settings.data_dir.create_staging_dir()?;
        let build_export = |url: &str| self.deployment.build_export(url, &staging_dir);
        let mut backup = source.open(&staging_dir, build_export, accepted, *timeout)?;
        spinner.set_message("Reading the current data");
        let other_members = self.restore.list_other_members(current_dir, &backup)?;
        let current = self.restore.find_current(current_dir, &other_members);
        backup.warnings.extend(current.warning);

        spinner.set_message("Restoring the backup next to the old data");
        let current_revision = current.facts.as_ref().map_or(0, |facts| facts.revision);
        let options = StageOptions {
            backup: Some(&backup),
            bump_revision: *bump_revision,
            current_revision,
            root_password: None,
            accepted,
            timeout: *timeout,
        };
        let staged = stage_member(settings, &staging_dir, options)?;
        settings.data_dir.give_staged_member_to_owner(&staging_dir)?;
        drop(spinner);

        backup.warnings.extend(staged.warnings.iter().cloned());
        if *bump_revision == Some(0) || staged.revision <= current_revision {
            backup.warnings.push(format!(
                "the restored cluster continues at revision {}, so watchers that have seen a later \
                 one miss changes until it has caught up. Omit --bump-revision to avoid that",
                staged.revision
            ));
        }
        backup.review(current.facts.as_ref(), accepted)?;
        let etcdctl =
            current.data.as_ref().map_or_default(|data| self.deployment.format_etcdctl(data));
        let diff_command = source.format_diff_command(&etcdctl, current.data.as_ref());
        let preview = ChangePreview {
            restored: &backup.path,
            current: current.data.as_ref(),
            newest_revision: current_revision,
            scratch_dir: settings.data_dir.path(),
        };
        print_line(preview.describe(&format!("For the rest, run: {diff_command}")));
        if let Some(copy) = source.find_member() {
            newest_copy::check_copy(&copy, &backup.facts, accepted)?;
        }

        let peer_urls = other_members.iter().flat_map(|member| &member.peer_urls);
        let urls = peer_urls.chain(&current.running_urls);
        self.other_member_urls = urls.filter_map(|url| Url::parse(url).ok()).collect();
        self.staged = Some(staged);
        self.deployment.review(&backup)?;
        let keys = self.deployment.read_api_server_keys();
        DecryptionCheck::run(&backup.path, &keys, current.data.as_ref())?.review(accepted)?;
        if self.deployment.can_stop_other_members() {
            return Ok(());
        }
        self.check_other_members_stopped()
    }

    fn check_other_members_stopped(&self) -> Result<()> {
        let probes = self.other_member_urls.iter().map(async |url| {
            is_responding(url.host(), url.port())
                .await
                .then(|| url.as_str().escape_debug().to_string())
        });
        let responses = block_on(async { Ok(join_all(probes).await) })?;
        let mut running: Vec<String> = responses.into_iter().flatten().collect();
        running.sort();
        running.dedup();
        check_members_stopped(&running, self.restore.consent)
    }
}

impl LocalRestore<'_> {
    fn find_old_data(&self, record: &RestoreRecord) -> Option<MemberDir> {
        let mut copies = self.recorded_dirs.iter().map(|dir| dir.old_data(&record.old_data_name));
        copies.find(|copy| copy.layout().member.exists())
    }

    /// Returns the facts of the cluster's newest data, and where that can be read. Unless the member
    /// in `dir` has a quorum, one of the `others` may have it.
    fn find_current(&self, dir: Option<&MemberDir>, others: &[MemberFacts]) -> NewestData {
        let own_facts = dir.and_then(|dir| self.read_facts(dir));
        let url = self.choose_url(self.settings.config.listen_client_urls.iter());
        let own_data = dir.filter(|_| own_facts.is_some()).and_then(|dir| {
            // A password is sent only to a member whose certificate has been verified.
            let options = match self.credentials {
                Some(_) => self.verified_client_options(&url),
                None => self.client_options(&url),
            };
            block_on(async { Ok(CurrentData::locate(&url, options, dir).await) }).ok()
        });
        if others.is_empty() {
            return NewestData { facts: own_facts, data: own_data, ..NewestData::default() };
        }

        let mut own_urls = self.settings.peer_urls().unwrap_or_default();
        own_urls.extend(self.settings.config.advertise_client_urls.iter().map(ToString::to_string));
        let own = OwnCopy {
            dir,
            facts: own_facts.as_ref(),
            urls: &own_urls,
            has_quorum: dir.is_some_and(|dir| self.check_serving(dir).is_ok()),
        };
        let newest = own.compare(others, |url| self.verified_client_options(url));
        NewestData { facts: newest.facts.or(own_facts), data: newest.data.or(own_data), ..newest }
    }

    /// Returns the old cluster's other members. If the old data is lost, they are known from the
    /// settings, or from a `backup` that lists this member.
    fn list_other_members(
        &self,
        current_dir: Option<&MemberDir>,
        backup: &Backup,
    ) -> Result<Vec<MemberFacts>> {
        let config = &self.settings.config;
        let own_urls = self.settings.peer_urls()?;
        let own_id = current_dir.and_then(|dir| Some(dir.read_wal_metadata().ok()?.member.0));
        let is_own = |member: &MemberFacts| {
            Some(member.id) == own_id || member.peer_urls.iter().any(|url| own_urls.contains(url))
        };

        let current_members =
            current_dir.and_then(|dir| MemberFacts::read_file(&dir.db_path()).ok());
        let mut members = current_members.unwrap_or_default();
        // A backup that does not list this member is being tried, and its cluster may keep running.
        if backup.facts.members.iter().any(is_own) {
            members.extend(backup.facts.members.iter().cloned());
        }
        let entries = config.initial_cluster.split(',').filter_map(|entry| entry.split_once('='));
        members.extend(entries.filter(|(name, _)| *name != config.name).map(|(name, url)| {
            MemberFacts { name: name.into(), peer_urls: vec![url.into()], ..MemberFacts::default() }
        }));

        members.retain(|member| !is_own(member));
        Ok(members)
    }

    fn wait_until_serving(&self) -> Result<()> {
        let _spinner = start_spinner("Waiting for the member");
        let check = || self.check_serving(&self.settings.data_dir);
        retry(self.timeout, check).context("see the member's log")
    }

    /// Checks that the member is healthy, and has the ID that is stored in `dir`. This uses the HTTP
    /// endpoints, because the passwords in a backup are unknown.
    fn check_serving(&self, dir: &MemberDir) -> Result<()> {
        let config = &self.settings.config;
        let has_http_urls = !config.listen_client_http_urls.is_empty();
        let client_urls = if has_http_urls {
            &config.listen_client_http_urls
        } else {
            &config.listen_client_urls
        };
        let url = self.choose_url(client_urls.iter().chain(&config.listen_metrics_urls));
        let options = self.client_options(&url);

        let id_metric =
            format!("etcd_server_id{{server_id=\"{}\"}}", dir.read_wal_metadata()?.member);
        block_on(async {
            let metrics = http_get(&url, &options, "/metrics").await?;
            ensure!(metrics.contains(&id_metric), "{url} does not serve {}", dir.path().display());
            http_get(&url, &options, HEALTH_PATH).await.map(drop)
        })
    }

    fn read_facts(&self, dir: &MemberDir) -> Option<DataFacts> {
        let url = self.choose_url(self.settings.config.listen_client_urls.iter());
        let etcd = EtcdClientPool::new(self.client_options(&url));
        block_on(async { Ok(DataFacts::read_current(&etcd, &url, dir).await) }).ok()?
    }

    /// Prefers a URL that needs no certificate.
    fn choose_url<'a>(&self, urls: impl Iterator<Item = &'a Url>) -> String {
        let url = urls.min_by_key(|url| url.is_tls()).map(ToString::to_string);
        self.endpoint.clone().or(url).unwrap_or_default()
    }

    /// Returns the options for another host, whose answer decides the new revision, or for a login.
    fn verified_client_options(&self, url: &str) -> ClientOptions {
        let options = self.client_options(url);
        let ca_file = self.settings.config.client_tls.trusted_ca.as_ref();
        let ca_file = ca_file.and_then(|path| self.settings.invocation.resolve(path).ok());
        let ca_file = ca_file.filter(|_| Url::parse(url).is_ok_and(|url| url.is_tls()));
        let credentials = self.credentials.clone();
        ClientOptions { ca_file, skip_verify: false, credentials, ..options }
    }

    fn client_options(&self, url: &str) -> ClientOptions {
        let tls = &self.settings.config.client_tls;
        let resolve =
            |path: &Option<PathBuf>| self.settings.invocation.resolve(path.as_ref()?).ok();
        let cert_and_key = self.cert_and_key.clone().or(resolve(&tls.cert).zip(resolve(&tls.key)));
        let is_tls = Url::parse(url).is_ok_and(|url| url.is_tls());
        ClientOptions {
            cert_and_key_files: cert_and_key.filter(|_| is_tls && tls.requires_client_cert()),
            // The certificate need not name the local listen address, and no secret is sent.
            skip_verify: is_tls,
            ..ClientOptions::default()
        }
    }
}
