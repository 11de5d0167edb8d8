//! Crash tests: starts a member repeatedly, and ends it with SIGKILL.

use crate::{Figures, Load, Start};

/// Number of concurrent writers.
const WRITERS: usize = 16;

/// Data directory whose member is started, put under load and killed. The next start checks the
/// data.
pub struct CrashLoop {
    start: Start,
    load: Load,
    figures: Figures,
    runtime: tokio::runtime::Runtime,
}

impl CrashLoop {
    /// Returns a crash test with the member of `start`. Equal seeds give equal loads.
    ///
    /// # Panics
    /// The system refuses an event loop.
    pub fn new(seed: u64, start: Start) -> CrashLoop {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        CrashLoop {
            start,
            load: Load::new(seed, WRITERS),
            figures: Figures::default(),
            runtime: runtime.expect("an event loop"),
        }
    }

    /// Starts the member, checks the data of earlier runs, and kills the member after `count` more
    /// acknowledged operations.
    ///
    /// # Errors
    /// A check has failed.
    ///
    /// # Panics
    /// The member does not start, or its binary is missing.
    pub fn run_and_kill(&mut self, count: usize) -> anyhow::Result<()> {
        let member = self.start.run().expect("the binary is there");
        let endpoint = member.endpoint();
        let CrashLoop { load, figures, runtime, .. } = self;
        runtime.block_on(async {
            figures.add(load.verify(&endpoint).await?);
            load.run(&endpoint, count, || member.kill()).await?;
            Ok(())
        })
    }

    /// Checks the data of the last run, and ends the member with SIGTERM.
    ///
    /// # Errors
    /// A check has failed.
    ///
    /// # Panics
    /// As in [`CrashLoop::run_and_kill`].
    pub fn check_and_stop(&mut self) -> anyhow::Result<()> {
        let member = self.start.run().expect("the binary is there");
        self.figures.add(self.runtime.block_on(self.load.verify(&member.endpoint()))?);
        member.stop();
        Ok(())
    }

    /// Returns the sums over all checked runs.
    pub fn figures(&self) -> Figures {
        self.figures
    }
}
