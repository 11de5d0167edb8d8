//! Runs the steps that [`next_step`] chooses, and tells the administrator how to continue.

use std::path::Path;

use anyhow::{Context as _, Result, anyhow, bail};
use mainstay_local_host::crash;
use mainstay_local_host::terminal::print_line;

use crate::machine::{RestoreRefusal, RestoreRequest, RestoreState, RestoreStep, next_step};
use crate::{
    BackupSource, ConsentArgs, EarlierRecord, RestoreIntent, RestoreObservation, RestoreProgress,
    RestoreRecord, Risk, StagedMember, new_old_data_name,
};

/// The host or hosts whose data a restore replaces. Every method may be interrupted, and repeated by
/// a later command.
pub trait RestoreTarget {
    /// What an error says if the command has not got past its question.
    const NO_CHANGE_NOTE: &str;

    /// Returns the directory of the [`RestoreRecord`].
    fn record_dir(&self) -> &Path;

    /// Returns the restore command for this target, with `argument` as its source.
    fn format_command(&self, argument: &str) -> String;

    /// Returns the command that lists this target's old data.
    fn format_list_command(&self) -> String;

    /// Compares the data directories with `record`.
    fn observe(&mut self, record: Option<&RestoreRecord>) -> Result<RestoreObservation>;

    /// Stages and tries the backup if `intent` needs it, prints the facts, and checks the risks. It
    /// stops nothing, and changes no member's data.
    fn review(&mut self, intent: RestoreIntent, record: Option<&RestoreRecord>) -> Result<()>;

    /// Stops the restored member, and calls [`MemberDir::put_back`](crate::MemberDir::put_back),
    /// first on the host of that member.
    fn put_back(&mut self, record: &RestoreRecord) -> Result<()>;

    /// Returns the member that [`RestoreTarget::review`] has staged.
    fn staged_member(&self) -> Result<&StagedMember>;

    /// Saves whatever else a later command needs, just before `record` is written.
    fn prepare_record(&mut self, record: &RestoreRecord) -> Result<()>;

    /// Stops all members.
    fn stop(&mut self) -> Result<()>;

    /// Sets the old data aside under the record's name, and then puts the staged member in place.
    fn switch(&mut self, record: &RestoreRecord) -> Result<()>;

    /// Starts the members and their clients. Except in an abort, waits until the members serve.
    fn start(&mut self, intent: RestoreIntent, record: &RestoreRecord) -> Result<()>;

    /// Does what must wait until the record is gone, and prints the result.
    fn report(&mut self, intent: RestoreIntent) -> Result<()>;

    /// Returns how to restore the data that `record` has set aside, if there is any.
    fn find_way_back(&self, record: &RestoreRecord) -> Option<WayBack>;

    /// Returns why that data may lack writes of the old cluster, if it may.
    fn doubt_way_back(&self, _record: &RestoreRecord) -> Option<String> {
        None
    }
}

/// What the administrator needs to restore old data.
pub struct WayBack {
    /// The argument of the restore command.
    pub source: String,
    /// What to do before that command, as in `add 10.0.0.1 to cluster.yaml again`.
    pub preparation: Option<String>,
    /// Whether that data has no member in common with the restored cluster.
    pub has_other_members: bool,
}

/// Restores `source`, or aborts the unfinished restore if there is none.
pub fn run_restore<T: RestoreTarget>(
    target: &mut T,
    source: Option<&BackupSource>,
    consent: &ConsentArgs,
) -> Result<()> {
    let record = RestoreRecord::load(target.record_dir())?;
    let mut run = RestoreRun { target, source, consent, record, has_changed: false };
    let result = run.execute_steps();
    result.map_err(|error| run.add_advice(&error))
}

struct RestoreRun<'a, T> {
    target: &'a mut T,
    source: Option<&'a BackupSource>,
    consent: &'a ConsentArgs,
    /// The latest record, even after it has been deleted.
    record: Option<RestoreRecord>,
    /// Whether any member may have been stopped or started.
    has_changed: bool,
}

impl<T: RestoreTarget> RestoreRun<'_, T> {
    fn execute_steps(&mut self) -> Result<()> {
        self.consent.check_can_ask()?;
        self.check_earlier_record()?;
        let mut observed = self.target.observe(self.record.as_ref())?;
        self.mention_unfinished_restore(observed);
        let request = self.classify_request()?;
        let mut state = RestoreState::Requested;
        while let Some((step, next_state)) = next_step(request, state, observed)? {
            if self.consent.dry_run && !matches!(step, RestoreStep::Review(_)) {
                if next_state == RestoreState::FoundFinished {
                    return Err(RestoreRefusal::AlreadyRestored.into());
                }
                print_line("This was a dry run, so nothing was changed.");
                return Ok(());
            }

            self.execute(step)?;
            crash::inject_after(step);
            if matches!(step, RestoreStep::Confirm(_)) {
                observed = self.target.observe(self.record.as_ref())?;
            }
            state = next_state;
        }
        Ok(())
    }

    /// Only a new restore can follow one that an earlier version has left unfinished.
    fn check_earlier_record(&self) -> Result<()> {
        let earlier = EarlierRecord::load_unfinished(self.target.record_dir())?;
        let Some(earlier) = earlier.filter(|_| self.record.is_none()) else { return Ok(()) };
        if self.source.is_none() {
            let restore_command = self.target.format_command("NAME");
            bail!(earlier.describe_steps(&self.target.format_list_command(), &restore_command));
        }
        print_line(
            "An earlier version of Mainstay has left a restore unfinished, and may have stopped the \
             cluster. This restore takes its place.",
        );
        Ok(())
    }

    /// The cluster may be down, whatever becomes of this command.
    fn mention_unfinished_restore(&self, observed: RestoreObservation) {
        let can_abort = observed.has_old_data && observed.progress <= RestoreProgress::Switching;
        if self.source.is_some() && can_abort {
            print_line(format_args!(
                "An earlier restore was interrupted, and may have stopped the cluster. {}",
                self.describe_abort()
            ));
        }
    }

    fn classify_request(&self) -> Result<RestoreRequest> {
        let Some(source) = self.source else { return Ok(RestoreRequest::Abort) };
        let Some(record) = &self.record else { return Ok(RestoreRequest::OtherBackup) };
        let backup_id = source.identify()?;
        Ok(if backup_id == record.backup_id {
            RestoreRequest::SameBackup
        } else if backup_id == record.old_data_name {
            RestoreRequest::ReplacedData
        } else {
            RestoreRequest::OtherBackup
        })
    }

    fn execute(&mut self, step: RestoreStep) -> Result<()> {
        let record = self.record.as_ref();
        let expect_record = || record.expect("this step follows a record");
        self.has_changed |=
            matches!(step, RestoreStep::PutBack | RestoreStep::Record | RestoreStep::Start(_));
        match step {
            RestoreStep::Review(intent) => {
                if intent == RestoreIntent::Resume {
                    print_line(
                        "An interrupted restore of this backup has already started the cluster, \
                         which keeps its writes since then.",
                    );
                }
                self.target.review(intent, record)
            }
            RestoreStep::Confirm(intent) => {
                self.consent.confirm(format_question(intent, self.source))
            }
            RestoreStep::PutBack => self.target.put_back(expect_record()),
            RestoreStep::Record => self.write_record(),
            RestoreStep::Stop => self.target.stop(),
            RestoreStep::Switch => self.target.switch(expect_record()),
            RestoreStep::Start(intent) => self.target.start(intent, expect_record()),
            RestoreStep::DeleteRecord => RestoreRecord::delete(self.target.record_dir()),
            RestoreStep::Report(intent) => {
                self.target.report(intent)?;
                if let Some(advice) = self.describe_way_back() {
                    print_line(format_args!("\n{advice}"));
                }
                Ok(())
            }
        }
    }

    fn write_record(&mut self) -> Result<()> {
        let backup_id = self.source.context("no backup was requested")?.identify()?;
        let StagedMember { cluster_id, revision, term, .. } = *self.target.staged_member()?;
        let old_data_name = new_old_data_name();
        let record = RestoreRecord { old_data_name, backup_id, cluster_id, revision, term };
        self.target.prepare_record(&record)?;
        record.save(self.target.record_dir())?;
        EarlierRecord::delete(self.target.record_dir())?;
        // This comes first, in case the process is killed.
        print_line(format_args!(
            "Restoring. Any current data is kept as {}.\n\
             If this is interrupted, run it again, or abandon it with: {}",
            record.old_data_name,
            self.target.format_command("--abort")
        ));
        self.record = Some(record);
        Ok(())
    }

    fn add_advice(&mut self, error: &anyhow::Error) -> anyhow::Error {
        let advice = match error.downcast_ref::<RestoreRefusal>() {
            Some(RestoreRefusal::NothingToAbort) => Some(format!(
                "To go back after a finished restore, choose from `{}`, and run: {}",
                self.target.format_list_command(),
                self.target.format_command("NAME")
            )),
            Some(RestoreRefusal::TooLateToAbort | RestoreRefusal::AlreadyRestored) => {
                self.describe_way_back()
            }
            _ if self.has_changed => self.advise_after_change(),
            _ => Some(T::NO_CHANGE_NOTE.to_owned()),
        };
        match advice {
            Some(advice) => anyhow!("{error:#}\n{advice}"),
            None => anyhow!("{error:#}"),
        }
    }

    fn advise_after_change(&mut self) -> Option<String> {
        const RETRY_ADVICE: &str = "Fix the cause, and run this command again.";
        if matches!(RestoreRecord::load(self.target.record_dir()), Ok(None)) {
            return self.describe_way_back();
        }

        let alternative = match self.target.observe(self.record.as_ref()) {
            Ok(observed) if observed.progress > RestoreProgress::Switching => {
                self.describe_way_back()
            }
            Ok(observed) if !observed.has_old_data => None,
            _ => self.source.map(|_| self.describe_abort()),
        };
        Some(alternative.map_or(RETRY_ADVICE.to_owned(), |text| format!("{RETRY_ADVICE}\n{text}")))
    }

    fn describe_abort(&self) -> String {
        let command = self.target.format_command("--abort");
        format!("To abandon the restore and put the old cluster back, run:\n  {command}")
    }

    fn describe_way_back(&self) -> Option<String> {
        let WayBack { source, preparation, has_other_members } =
            self.target.find_way_back(self.record.as_ref()?)?;
        let mut command = self.target.format_command(&source);
        // The two clusters differ in either direction.
        if has_other_members || self.consent.accept.contains(&Risk::OtherCluster) {
            command.push_str(" --accept other-cluster");
        }
        let preparation = preparation.map_or_else(String::new, |text| format!("{text}, and "));
        let doubt = self.target.doubt_way_back(self.record.as_ref()?);
        let doubt = doubt.map_or_else(String::new, |text| format!("Warning: {text}.\n"));
        Some(format!(
            "{doubt}The data from before the restore stays until you delete it. To go back to it, \
             {preparation}run:\n  {command}"
        ))
    }
}

fn format_question(intent: RestoreIntent, source: Option<&BackupSource>) -> &'static str {
    let is_recovery = matches!(source, Some(BackupSource::Survivor { .. }));
    match intent {
        RestoreIntent::Restore | RestoreIntent::Retry if is_recovery => {
            "Clients will lose the writes that only the lost members had. Recover the cluster?"
        }
        RestoreIntent::Restore | RestoreIntent::Retry => {
            "Clients will lose all writes since the backup. Restore it?"
        }
        RestoreIntent::Resume => "Finish that restore?",
        RestoreIntent::Abort => "Abandon the restore, and put this data back?",
    }
}
