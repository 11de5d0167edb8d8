//! Crash tests, which repeatedly start a member and kill it with SIGKILL.

use crate::{DurabilityLoad, LaunchSpec, VerificationStats};

/// Number of concurrent writers.
const WRITERS: usize = 16;

/// Repeatedly starts a member on one data directory, puts it under load and kills it. The data is
/// verified after each restart.
pub struct CrashLoop {
    spec: LaunchSpec,
    load: DurabilityLoad,
    stats: VerificationStats,
    runtime: tokio::runtime::Runtime,
}

impl CrashLoop {
    /// Creates a crash loop for the member described by `spec`. The seed determines the load.
    ///
    /// # Panics
    /// Panics if the Tokio runtime cannot be built.
    pub fn new(seed: u64, spec: LaunchSpec) -> CrashLoop {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .expect("failed to build the Tokio runtime");
        CrashLoop {
            spec,
            load: DurabilityLoad::new(seed, WRITERS),
            stats: VerificationStats::default(),
            runtime,
        }
    }

    /// Starts the member, checks the data of earlier runs, and kills the member after `count` more
    /// acknowledged operations.
    ///
    /// # Errors
    /// Fails if the member is unreachable or its data fails verification.
    ///
    /// # Panics
    /// Panics if the member does not start or its binary is missing.
    pub fn run_and_kill(&mut self, count: usize) -> anyhow::Result<()> {
        let member = self.spec.run().expect("the etcd binary exists");
        let endpoint = member.endpoint();
        let CrashLoop { load, stats, runtime, .. } = self;
        runtime.block_on(async {
            stats.add(load.verify(&endpoint).await?);
            load.run(&endpoint, count, || member.kill()).await?;
            Ok(())
        })
    }

    /// Starts the member once more, verifies the last run and stops the member with SIGTERM.
    ///
    /// # Errors
    /// Fails if the member is unreachable or its data fails verification.
    ///
    /// # Panics
    /// Panics under the same conditions as [`CrashLoop::run_and_kill`].
    pub fn check_and_stop(&mut self) -> anyhow::Result<()> {
        let member = self.spec.run().expect("the etcd binary exists");
        let run_stats = self.runtime.block_on(self.load.verify(&member.endpoint()))?;
        self.stats.add(run_stats);
        member.stop();
        Ok(())
    }

    /// Returns the statistics summed over all verified runs.
    pub fn stats(&self) -> VerificationStats {
        self.stats
    }
}
