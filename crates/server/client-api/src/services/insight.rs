//! The service `mainstaypb.Insight`, whose calls tell what this member holds and does.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use mainstay_grpc::method::Rpc;
use mainstay_grpc::{Code, Status};
use mainstay_insight::{Past, contained, group_of, now, short_name};
use mainstay_limits::memory::Account;
use mainstay_mvcc::KeyIndex;
use mainstay_proto::{Message, mainstaypb as pb};
use mainstay_types::limits::INSIGHT_ROWS_MAX;

use super::Services;
use super::codec::{decode, encode};
use crate::authz::{AccessRule, Authorized, Caller};
use crate::member::MemberApi;

impl<M: MemberApi> Services<M> {
    /// Serves a call. A panic fails only that call.
    pub(super) async fn insight_call(
        &self,
        caller: &Caller,
        rpc: Rpc,
        request: Bytes,
        out: &mut BytesMut,
    ) -> Result<(), Status> {
        let mut call = std::pin::pin!(self.dispatch_insight(caller, rpc, request, out));
        std::future::poll_fn(|context| {
            or_internal(|| call.as_mut().poll(context)).unwrap_or_else(|status| Err(status).into())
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
            Rpc::Usage => {
                encode(out, &self.walk_index(caller, request, mainstay_insight::usage).await?)
            }
            Rpc::Keys => {
                encode(out, &self.walk_index(caller, request, mainstay_insight::keys).await?)
            }
            Rpc::History => {
                let request = self.permitted::<pb::HistoryRequest>(caller, request).await?;
                let index = self.member().key_index(&request);
                let compacted = self.member().sizes().compacted;
                self.recheck(&request)?;
                encode(out, &mainstay_insight::history(&index, compacted, &request))
            }
            Rpc::Writers => {
                let request = self.permitted::<pb::WritersRequest>(caller, request).await?;
                let writers = self.with_past(move |past| past.writers(&request.revisions)).await?;
                encode(out, &pb::WritersResponse { writers })
            }
            Rpc::Activity => {
                encode(out, &self.activity(self.permitted(caller, request).await?).await?)
            }
            Rpc::Watchers => {
                encode(out, &self.watchers(self.permitted(caller, request).await?).await?)
            }
            Rpc::LeaseGroups => {
                let table = self.member().lease_table(&self.permitted(caller, request).await?);
                let group = move || or_internal(|| mainstay_insight::lease_groups(&table));
                encode(out, &self.in_background(group).await??)
            }
            _ => {
                let request = self.permitted::<pb::ChangeSettingsRequest>(caller, request).await?;
                let settings = &self.0.insight.settings;
                settings.change(&request, now()).map_err(|why| {
                    Status::new(Code::InvalidArgument, format!("mainstay: {why}"))
                })?;
                encode(out, &pb::ChangeSettingsResponse { settings: settings.list() })
            }
        }
    }

    async fn permitted<T: Message + Default + AccessRule>(
        &self,
        caller: &Caller,
        request: Bytes,
    ) -> Result<Authorized<T>, Status> {
        self.authorize(caller, decode(request)?).await
    }

    /// Makes a report that may walk over all keys. Such reports take turns, behind other requests.
    async fn walk_index<T, R>(
        &self,
        caller: &Caller,
        request: Bytes,
        report: fn(&KeyIndex, &T) -> R,
    ) -> Result<R, Status>
    where
        T: Message + Default + AccessRule + 'static,
        R: Send + 'static,
    {
        let request = self.permitted::<T>(caller, request).await?;
        let member = self.member().clone();
        // A call that waits must not keep an old index in memory.
        let walk = move || or_internal(|| (report(&member.key_index(&request), &request), request));
        let (response, request) = self.in_background(walk).await??;
        self.recheck(&request).map(|()| response)
    }

    async fn in_background<R: Send + 'static>(
        &self,
        work: impl FnOnce() -> R + Send + 'static,
    ) -> Result<R, Status> {
        let _turn = self.0.permits.reports.acquire().await;
        self.member().on_background_thread(work).await
    }

    async fn with_past<R: Send + 'static>(
        &self,
        read: impl FnOnce(&Past) -> R + Send + 'static,
    ) -> Result<R, Status> {
        let insight = Arc::clone(&self.0.insight);
        let read = move |_: &M| or_internal(|| insight.past().map(|past| read(&past)));
        let found = self.member().on_read_pool(read).await??;
        found.ok_or_else(|| Status::new(Code::Unavailable, "mainstay: the insight thread is busy"))
    }

    async fn activity(
        &self,
        request: Authorized<pb::ActivityRequest>,
    ) -> Result<pb::ActivityResponse, Status> {
        let past = self.with_past(move |past| past.activity(&request, now())).await?;
        let metrics = self.registry().text_without_scrape(self.member()).await;
        // The counters of all calls and codes are most of the text.
        let metrics = metrics
            .split_inclusive('\n')
            .filter(|it| !it.starts_with('#') && !it.starts_with("grpc_"))
            .collect();
        let settings = self.0.insight.settings.list();
        let counts_requests = self.0.insight.counts_requests();
        let budget = &self.registry().budget;
        let wanted = Account::ALL.into_iter().filter(|it| budget.is_short(*it));
        let holder = |account: Account| {
            let (client, bytes) = budget.largest_holder(account)?;
            Some(pb::MemoryHolder {
                account: account.name().to_owned(),
                client,
                bytes: bytes as u64,
            })
        };
        let memory_holders = wanted.filter_map(holder).collect();
        Ok(pb::ActivityResponse { metrics, settings, counts_requests, memory_holders, ..past })
    }

    async fn watchers(
        &self,
        request: Authorized<pb::WatchersRequest>,
    ) -> Result<pb::WatchersResponse, Status> {
        let mut groups = BTreeMap::<_, pb::WatcherGroup>::new();
        for nth in 0.. {
            let Some(watchers) = self.member().watchers(&request, nth).await? else { break };
            for (client, watcher) in watchers {
                let mut name = (client, Bytes::copy_from_slice(group_of(short_name(&watcher.key))));
                // Beyond the limit a client keeps its name for as long as possible.
                if groups.len() >= INSIGHT_ROWS_MAX && !groups.contains_key(&name) {
                    name.1.clear();
                }
                if groups.len() >= 2 * INSIGHT_ROWS_MAX && !groups.contains_key(&name) {
                    name.0 = None;
                }
                let group = groups.entry(name).or_default();
                group.watchers += 1;
                group.lagging += u64::from(watcher.lag > 0);
                group.blocked += u64::from(watcher.is_blocked);
                group.lag = group.lag.max(watcher.lag);
            }
        }
        let named = |((client, prefix), group): ((Option<Arc<str>>, Bytes), _)| pb::WatcherGroup {
            client: client.as_deref().unwrap_or_default().to_owned(),
            prefix,
            ..group
        };
        Ok(pb::WatchersResponse { groups: groups.into_iter().map(named).collect() })
    }
}

fn or_internal<T>(work: impl FnOnce() -> T) -> Result<T, Status> {
    let failed =
        || Status::new(Code::Internal, "mainstay: insight has failed, see the member's log");
    contained(work).ok_or_else(failed)
}
