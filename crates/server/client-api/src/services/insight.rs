//! The `mainstaypb.Insight` service, which reports on this member's data and activity.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use mainstay_grpc::method::Rpc;
use mainstay_grpc::{Code, Status};
use mainstay_insight::{ActivityHistory, contain_panic, key_group, truncate_key, unix_now_ms};
use mainstay_limits::memory::MemoryAccount;
use mainstay_mvcc::KeyIndex;
use mainstay_proto::{Message, mainstaypb as pb};
use mainstay_types::limits::INSIGHT_ROWS_MAX;

use super::Services;
use super::codec::{decode, encode};
use crate::authz::{AccessRule, Authorized, Caller};
use crate::local_member::LocalMember;

impl Services {
    /// Serves an Insight call. A panic fails only that call.
    pub(super) async fn serve_insight_call(
        &self,
        caller: &Caller,
        rpc: Rpc,
        request: Bytes,
        out: &mut BytesMut,
    ) -> Result<(), Status> {
        let mut call = std::pin::pin!(self.dispatch_insight(caller, rpc, request, out));
        std::future::poll_fn(|context| {
            catch_panic(|| call.as_mut().poll(context)).unwrap_or_else(|status| Err(status).into())
        })
        .await
    }

    async fn dispatch_insight(
        &self,
        caller: &Caller,
        rpc: Rpc,
        request: Bytes,
        out: &mut BytesMut,
    ) -> Result<(), Status> {
        match rpc {
            Rpc::Usage => encode(
                out,
                &self.build_index_report(caller, request, mainstay_insight::report_usage).await?,
            ),
            Rpc::Keys => encode(
                out,
                &self.build_index_report(caller, request, mainstay_insight::find_keys).await?,
            ),
            Rpc::History => {
                let request =
                    self.decode_and_authorize::<pb::HistoryRequest>(caller, request).await?;
                self.member().wait_for_view().await;
                let key_index = self.member().key_index(&request)?;
                let compact_revision = self.member().sizes().compact_revision;
                self.member().recheck(&request)?;
                encode(
                    out,
                    &mainstay_insight::list_key_history(&key_index, compact_revision, &request),
                )
            }
            Rpc::Writers => {
                let request =
                    self.decode_and_authorize::<pb::WritersRequest>(caller, request).await?;
                let writers = self
                    .read_activity_history(move |history| history.writers(&request.revisions))
                    .await?;
                encode(out, &pb::WritersResponse { writers })
            }
            Rpc::Activity => {
                let request = self.decode_and_authorize(caller, request).await?;
                encode(out, &self.build_activity_report(request).await?)
            }
            Rpc::Watchers => {
                let request = self.decode_and_authorize(caller, request).await?;
                encode(out, &self.build_watchers_report(request).await?)
            }
            Rpc::LeaseGroups => {
                let lease_table =
                    self.member().lease_table(&self.decode_and_authorize(caller, request).await?);
                let group_leases =
                    move || catch_panic(|| mainstay_insight::report_lease_groups(&lease_table));
                encode(out, &self.run_report_in_background(group_leases).await??)
            }
            // `ChangeSettings` is the only other method that is dispatched here.
            _ => {
                let request =
                    self.decode_and_authorize::<pb::ChangeSettingsRequest>(caller, request).await?;
                let settings = &self.0.insight.settings;
                settings.change(&request, unix_now_ms()).map_err(|reason| {
                    Status::new(Code::InvalidArgument, format!("mainstay: {reason}"))
                })?;
                encode(out, &pb::ChangeSettingsResponse { settings: settings.list() })
            }
        }
    }

    async fn decode_and_authorize<T: Message + Default + AccessRule>(
        &self,
        caller: &Caller,
        request: Bytes,
    ) -> Result<Authorized<T>, Status> {
        self.authorize(caller, decode(request)?).await
    }

    /// Builds a report that may scan all keys. Such reports run one at a time in the background.
    async fn build_index_report<T, R>(
        &self,
        caller: &Caller,
        request: Bytes,
        build_report: fn(&KeyIndex, &T) -> R,
    ) -> Result<R, Status>
    where
        T: Message + Default + AccessRule + 'static,
        R: Send + 'static,
    {
        let request = self.decode_and_authorize::<T>(caller, request).await?;
        let member = self.member().clone();
        member.wait_for_view().await;

        // Fetch the index inside the job, so that a queued call does not pin an old one in memory.
        let scan_index = move || {
            let key_index = member.key_index(&request)?;
            catch_panic(|| (build_report(&key_index, &request), request))
        };
        let (response, request) = self.run_report_in_background(scan_index).await??;
        self.member().recheck(&request)?;
        Ok(response)
    }

    async fn run_report_in_background<R: Send + 'static>(
        &self,
        work: impl FnOnce() -> R + Send + 'static,
    ) -> Result<R, Status> {
        let permit = Arc::clone(&self.0.permits.reports).acquire_owned().await;
        let work_with_permit = move |_: &LocalMember| {
            let _permit = permit;
            work()
        };
        self.member().run_on_read_pool(work_with_permit).await
    }

    async fn read_activity_history<R: Send + 'static>(
        &self,
        read: impl FnOnce(&ActivityHistory) -> R + Send + 'static,
    ) -> Result<R, Status> {
        let insight = Arc::clone(&self.0.insight);
        let job = move |_: &LocalMember| {
            catch_panic(|| insight.lock_history().map(|history| read(&history)))
        };
        let report = self.member().run_on_read_pool(job).await??;
        report.ok_or_else(|| Status::new(Code::Unavailable, "mainstay: the insight thread is busy"))
    }

    async fn build_activity_report(
        &self,
        request: Authorized<pb::ActivityRequest>,
    ) -> Result<pb::ActivityResponse, Status> {
        let activity = self
            .read_activity_history(move |history| history.activity(&request, unix_now_ms()))
            .await?;

        let all_metrics = self.registry().render(self.member());
        // Omit comments and the per-method gRPC counters, which make up most of the text.
        let metrics = all_metrics
            .split_inclusive('\n')
            .filter(|line| !line.starts_with('#') && !line.starts_with("grpc_"))
            .collect();
        let settings = self.0.insight.settings.list();
        let counts_requests = self.0.insight.counts_requests();

        let budget = &self.registry().budget;
        let is_exhausted = |account: &MemoryAccount| {
            let is_client_account =
                !matches!(account, MemoryAccount::Index | MemoryAccount::Replication);
            let is_short = budget.is_under_pressure() || budget.is_contended(*account);
            is_client_account && is_short && budget.used_bytes(*account) > 0
        };
        let exhausted_accounts = MemoryAccount::ALL.into_iter().filter(is_exhausted);
        let find_largest_memory_holder = |account: MemoryAccount| {
            let (client, bytes) = budget.largest_consumer(account)?;
            Some(pb::MemoryHolder {
                account: account.name().to_owned(),
                client,
                bytes: bytes as u64,
            })
        };
        let memory_holders = exhausted_accounts.filter_map(find_largest_memory_holder).collect();

        Ok(pb::ActivityResponse { metrics, settings, counts_requests, memory_holders, ..activity })
    }

    /// Summarizes the watchers, grouped by client and key prefix.
    async fn build_watchers_report(
        &self,
        request: Authorized<pb::WatchersRequest>,
    ) -> Result<pb::WatchersResponse, Status> {
        let mut groups = BTreeMap::<_, pb::WatcherGroup>::new();
        for batch_index in 0.. {
            let Some(watchers) = self.member().list_watchers(&request, batch_index).await? else {
                break;
            };
            for (client, watcher) in watchers {
                let prefix = Bytes::copy_from_slice(key_group(truncate_key(&watcher.key)));
                let mut group_key = WatcherGroupKey { client, prefix };

                // Bound the number of rows. Past the limit, each client's further prefixes share
                // one row. Past twice the limit, all further clients share one row too.
                if groups.len() >= INSIGHT_ROWS_MAX && !groups.contains_key(&group_key) {
                    group_key.prefix.clear();
                }
                if groups.len() >= 2 * INSIGHT_ROWS_MAX && !groups.contains_key(&group_key) {
                    group_key.client = None;
                }

                let group = groups.entry(group_key).or_default();
                group.watchers += 1;
                group.lagging += u64::from(watcher.lag > 0);
                group.blocked += u64::from(watcher.is_blocked);
                group.lag = group.lag.max(watcher.lag);
            }
        }

        let label_group = |(WatcherGroupKey { client, prefix }, group)| pb::WatcherGroup {
            client: client.as_deref().unwrap_or_default().to_owned(),
            prefix,
            ..group
        };
        Ok(pb::WatchersResponse { groups: groups.into_iter().map(label_group).collect() })
    }
}

/// Identifies a row of the watchers report. Rows are sorted by client, then by prefix.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct WatcherGroupKey {
    client: Option<Arc<str>>,
    prefix: Bytes,
}

/// Runs `work`, converting a panic into an `Internal` status.
fn catch_panic<T>(work: impl FnOnce() -> T) -> Result<T, Status> {
    let internal_error =
        || Status::new(Code::Internal, "mainstay: insight has failed, see the member's log");
    contain_panic(work).ok_or_else(internal_error)
}
