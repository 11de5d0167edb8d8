//! Restores the member of this host, and undoes that.

use std::fs::{self, File};
use std::io::IsTerminal as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use futures_util::future::join_all;
use mainstay_cli::progress::start_spinner;
use mainstay_client::ClientOptions;
use mainstay_config::Url;
use mainstay_types::ClusterId;

use crate::etcd::{EtcdClientPool, HEALTH_PATH, http_get};
use crate::process::{block_on, retry};
use crate::terminal::{ask, print_line};
use crate::{
    Backup, ConsentArgs, DataFacts, MemberDir, MemberFacts, MemberSettings, RestoreRecord,
    StageOptions, StagedMember, check_members_stopped, crash, describe_needless_undo, format_facts,
    is_responding, stage_member,
};

/// How a deployment stops and starts its member. Each method can be repeated.
pub trait LocalDeployment {
    /// Saves the settings of the old cluster in `record`, so that an undo can put them back.
    fn save_settings(&mut self, _record: &RestoreRecord) -> Result<()> {
        Ok(())
    }

    /// Stops the member and its local clients, and waits until they have exited.
    fn stop(&mut self) -> Result<()>;

    /// Starts the member. If it `needs_peers`, it cannot become ready, so this must not wait.
    fn start_member(&mut self, needs_peers: bool) -> Result<()>;

    /// Starts the local clients.
    fn start_clients(&mut self) -> Result<()> {
        Ok(())
    }
}

/// A restore or an undo on this host.
pub struct LocalRestore<'a> {
    /// The settings with which the member will start.
    pub settings: MemberSettings,
    /// The data directory that the member has used so far, which is usually the same.
    pub current_dir: MemberDir,
    /// The directory of the [`RestoreRecord`].
    pub record_dir: PathBuf,
    /// The member's client URL, if it is not the one in the settings.
    pub endpoint: Option<String>,
    /// The client certificate and its key, if the member's own are not to be used.
    pub cert_and_key: Option<(PathBuf, PathBuf)>,
    /// The administrator's flags.
    pub consent: &'a ConsentArgs,
    /// The timeout of an ordinary step.
    pub timeout: Duration,
    /// The command that undoes the restore, for messages.
    pub undo_command: String,
}

/// A backup that is staged and tried. Dropping it removes what is left in the staging directory.
pub struct PreparedRestore {
    /// The backup.
    pub backup: Backup,
    staged: StagedMember,
    current_facts: Option<DataFacts>,
    guard: StagingGuard,
}

/// Excludes other restores, and cleans up after this one.
struct StagingGuard {
    dir: MemberDir,
    _lock: File,
}

impl Drop for StagingGuard {
    fn drop(&mut self) {
        // The next restore removes any remains.
        let _ = self.dir.clear_staging();
    }
}

impl LocalRestore<'_> {
    /// Stages and tries a backup, and prints its facts. This changes nothing. `inspect` gets the
    /// path to which it may export the backup.
    pub fn prepare(
        &self,
        bump_revision: Option<u64>,
        inspect: impl FnOnce(&Path) -> Result<Backup>,
    ) -> Result<PreparedRestore> {
        let dir = &self.settings.data_dir;
        let accepted = &self.consent.accept;
        let guard = self.lock()?;
        dir.clear_staging()?;
        // Until the restore is recorded, this directory shows an undo that it has started.
        dir.create_staging_dir()?;

        let spinner = start_spinner("Checking the backup");
        let mut backup = inspect(&dir.staged_backup_path())?;
        spinner.set_message("Restoring the backup next to the old data");
        let options = StageOptions {
            backup: Some(&backup),
            bump_revision,
            root_password: None,
            accepted,
            timeout: self.timeout,
        };
        let staged = stage_member(&self.settings, options)?;
        dir.give_staged_member_to_owner()?;
        crash::inject_after("stage");
        let current_facts = self.read_facts(&self.current_dir);
        drop(spinner);

        backup.warnings.extend(staged.warnings.iter().cloned());
        print_line(backup.compare(current_facts.as_ref()));
        backup.check_cluster(current_facts.as_ref(), accepted)?;
        Ok(PreparedRestore { backup, staged, current_facts, guard })
    }

    fn lock(&self) -> Result<StagingGuard> {
        let dir = self.settings.data_dir.clone();
        let name = dir.path().display();
        let lock = File::open(dir.path())
            .with_context(|| format!("mount {name}, or create it for the member's user"))?;
        lock.try_lock().with_context(|| format!("another restore is in progress in {name}"))?;
        dir.check_member_can_move()?;
        Ok(StagingGuard { dir, _lock: lock })
    }

    /// Checks that no other member of the old cluster responds. If the old data is lost, the members
    /// are known from the settings, or from a `backup` that lists this one.
    pub fn check_other_members_stopped(&self, backup: Option<&Backup>) -> Result<()> {
        let config = &self.settings.config;
        let own_urls = self.settings.peer_urls()?;
        let own_id = self.current_dir.read_wal_metadata().ok().map(|owner| owner.member.0);
        let is_own = |member: &MemberFacts| {
            Some(member.id) == own_id || member.peer_urls.iter().any(|url| own_urls.contains(url))
        };

        let mut members = MemberFacts::read_file(&self.current_dir.db_path()).unwrap_or_default();
        // A backup that does not list this member is being tried, and its cluster may keep running.
        let backup_members = backup.map(|backup| &backup.facts.members);
        members.extend(
            backup_members.filter(|list| list.iter().any(is_own)).into_iter().flatten().cloned(),
        );
        let entries = config.initial_cluster.split(',').filter_map(|entry| entry.split_once('='));
        members.extend(entries.filter(|(name, _)| *name != config.name).map(|(name, url)| {
            MemberFacts { name: name.into(), peer_urls: vec![url.into()], ..MemberFacts::default() }
        }));

        let others = members.iter().filter(|member| !is_own(member));
        let urls =
            others.flat_map(|member| &member.peer_urls).filter_map(|url| Url::parse(url).ok());
        let probes = urls.map(async |url| {
            is_responding(url.host(), url.port())
                .await
                .then(|| url.as_str().escape_debug().to_string())
        });
        let responses = block_on(async { Ok(join_all(probes).await) })?;
        let mut running: Vec<String> = responses.into_iter().flatten().collect();
        running.sort();
        running.dedup();
        check_members_stopped(&running, &self.consent.accept)
    }

    /// Asks a question, unless `--yes` is set. Scripts that run without a terminal are not asked.
    pub fn confirm(&self, question: &str) -> Result<()> {
        if self.consent.yes || !std::io::stdin().is_terminal() {
            return Ok(());
        }
        ask(question)
    }

    /// Replaces the member with the prepared one, and checks what it serves.
    pub fn switch(
        &self,
        prepared: &PreparedRestore,
        deployment: &mut dyn LocalDeployment,
    ) -> Result<()> {
        let mut record =
            self.record_restore(prepared, deployment).context("nothing was changed")?;
        let undo_advice = match record.old_cluster_id {
            Some(_) => format!("To return to the old data, run: {}", self.undo_command),
            None => "The member has no readable log, so there is no undo.".to_owned(),
        };
        // The advice also comes first, in case this process is killed.
        print_line(format_args!("Restoring. {undo_advice}"));

        let dir = &prepared.guard.dir;
        let mut replace_member = || {
            self.stop(deployment)?;
            let mut old_dirs = Vec::new();
            if self.current_dir != *dir {
                old_dirs.extend(self.current_dir.set_member_aside()?);
            }
            old_dirs.extend(dir.install_member(dir.staged().path())?);
            for path in old_dirs {
                let name = path.display();
                print_line(format_args!("The replaced data stays in {name} until you delete it."));
            }
            crash::inject_after("install");
            self.start(deployment, false)?;
            record.is_finished = true;
            record.save(&self.record_dir)
        };
        replace_member().map_err(|error| {
            anyhow!("{error:#}\nFix the cause, and run this command again. {undo_advice}")
        })
    }

    fn record_restore(
        &self,
        prepared: &PreparedRestore,
        deployment: &mut dyn LocalDeployment,
    ) -> Result<RestoreRecord> {
        // A member may have started while the question was open.
        self.check_other_members_stopped(Some(&prepared.backup))?;

        let backup_id = prepared.backup.facts.summarize();
        let is_serving = self.check_serving(&self.current_dir).is_ok();
        let facts = prepared.current_facts.as_ref();
        let mut record = match RestoreRecord::load(&self.record_dir)? {
            Some(record) if record.is_retried_by(&backup_id, is_serving, facts) => record,
            _ => self.create_record(deployment)?,
        };
        record.begin_attempt(&backup_id, &prepared.staged);
        record.save(&self.record_dir)?;
        crash::inject_after("record");
        Ok(record)
    }

    fn create_record(&self, deployment: &mut dyn LocalDeployment) -> Result<RestoreRecord> {
        let record = RestoreRecord::new(self.current_dir.cluster_id());
        fs::create_dir_all(&self.record_dir).context(self.record_dir.display().to_string())?;
        deployment.save_settings(&record)?;
        Ok(record)
    }

    /// Returns to the data from before the last restore, or to that of the cluster `requested_id`.
    pub fn undo(
        &self,
        requested_id: Option<u64>,
        deployment: &mut dyn LocalDeployment,
    ) -> Result<()> {
        let dir = &self.settings.data_dir;
        let _guard = self.lock()?;
        let mut record = RestoreRecord::load(&self.record_dir)?;
        // A restore was killed before it changed anything. The one before it is not to be undone.
        if dir.has_staging_dir() && record.as_ref().is_none_or(|record| record.is_finished) {
            let empty_record =
                RestoreRecord { is_finished: true, ..self.create_record(deployment)? };
            record.insert(empty_record).save(&self.record_dir)?;
        }

        let target_id = RestoreRecord::choose_undo_target(
            record.as_ref(),
            requested_id,
            &Vec::from_iter(self.current_dir.cluster_id().into_iter().chain(dir.cluster_id())),
            &dir.list_set_aside(),
            &self.consent.accept,
        )?;
        let old_dir = dir.find_member(target_id)?;
        let is_in_place = old_dir == *dir && self.current_dir == *dir;
        let unfinished_record = record.filter(|record| !record.is_finished);
        if is_in_place && unfinished_record.is_none() {
            print_line(describe_needless_undo(target_id, &dir.list_set_aside()));
            return self.check_serving(dir).context("the member does not serve that data");
        }

        let old_facts = DataFacts::read_dir(&old_dir)?;
        if !is_in_place {
            let current_facts = self.read_facts(&self.current_dir);
            print_line(format_facts(&[
                ("Old data", Some(&old_facts)),
                ("Current", current_facts.as_ref()),
            ]));
            self.check_other_members_stopped(None).context("nothing was changed")?;
            self.confirm("Set the current data aside, and return to the old data?")?;
        }

        let mut record = unfinished_record.map_or_else(|| self.create_record(deployment), Ok)?;
        record.begin_undo(target_id);
        record.save(&self.record_dir)?;
        let needs_peers = old_facts.members.iter().filter(|member| !member.is_learner).count() > 1;
        let mut put_back = || {
            if !is_in_place {
                self.stop(deployment)?;
                dir.put_back(target_id)?;
                crash::inject_after("put back");
            }
            self.start(deployment, needs_peers)
        };
        put_back()
            .map_err(|error| anyhow!("{error:#}\nFix the cause, and run this command again."))?;
        record.is_finished = true;
        record.save(&self.record_dir)?;

        if needs_peers {
            print_line(format_args!(
                "The member has its old data, but is not checked, because it needs a quorum. Start \
                 the other members. Where one has joined the restored cluster, run instead:\n  \
                 {}={} --accept running-members",
                self.undo_command,
                ClusterId(target_id)
            ));
        }
        Ok(())
    }

    fn stop(&self, deployment: &mut dyn LocalDeployment) -> Result<()> {
        deployment.stop()?;
        crash::inject_after("stop");
        self.current_dir.check_unused()?;
        self.settings.data_dir.check_unused()
    }

    /// Starts the member and the clients. Unless the member `needs_peers`, checks what it serves.
    fn start(&self, deployment: &mut dyn LocalDeployment, needs_peers: bool) -> Result<()> {
        let dir = &self.settings.data_dir;
        deployment.start_member(needs_peers)?;
        crash::inject_after("start");
        if needs_peers {
            return deployment.start_clients();
        }

        let spinner = start_spinner("Waiting for the member");
        retry(self.timeout, || self.check_serving(dir)).context("see the member's log")?;
        let facts = self.read_facts(dir);
        drop(spinner);
        deployment.start_clients()?;
        let summary = facts.map_or("the data".to_owned(), |facts| facts.summarize());
        print_line(format_args!("{} serves {summary}", self.settings.config.name));
        Ok(())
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
