//! Tests that no client can keep the database from reusing its pages.

use std::sync::Arc;
use std::time::Duration;

use h2::RecvStream;
use mainstay_limits::memory::{ClientBudget, MemoryAccount, MemoryBudget, MemoryReservation};
use mainstay_limits::{ClientLimits, Limit};
use mainstay_member_runtime::RequestField;
use mainstay_proto::{Message, etcdserverpb as pb};

use super::client::{GrpcClient, grpc_frame, next_message, range_all_request, run, wait_until};
use super::member::{TestMember, local_config};
use crate::serve::ServerConfig;

const RANGE: &str = "/etcdserverpb.KV/Range";
const KEY_COUNT: usize = 150;
const VALUE_BYTES: usize = 100_000;

/// A member with more data than a connection buffers.
struct Fixture {
    member: TestMember,
    budget: Arc<MemoryBudget>,
    client: GrpcClient,
}

impl Fixture {
    async fn start(limits: &str, memory_bytes: usize) -> Fixture {
        let limits = ClientLimits::new(&limits.parse().unwrap(), None);
        let budget = Arc::new(MemoryBudget::with_limit(limits, memory_bytes));
        let member =
            TestMember::start_with(ServerConfig { budget: Arc::clone(&budget), ..local_config() });
        for number in 0..KEY_COUNT {
            member.put(format!("k{number:03}"), vec![number as u8; VALUE_BYTES]).await;
        }
        member.handle.commit_backend().await.unwrap();
        // The next view reads all rows from the database.
        member.put("k000", vec![0; VALUE_BYTES]).await;

        let client = GrpcClient::connect(&member.address()).await;
        Fixture { member, budget, client }
    }

    /// Starts a call, and reads only the headers of its response.
    async fn start_frozen_call(&self, path: &str, request: &impl Message) -> RecvStream {
        let (response, mut stream) = self.client.open(self.client.request(path)).await;
        stream.send_data(grpc_frame(&request.encode_to_vec()), true).expect("the call is open");
        response.await.expect("the response starts").into_body()
    }

    fn use_up_memory(&self) -> MemoryReservation {
        let bytes = self.budget.free_bytes();
        ClientBudget::new(&self.budget, "other").force_reserve(MemoryAccount::Responses, bytes)
    }

    /// Makes all earlier views stale, and waits until they have been released.
    async fn compact_and_wait_for_release(&self) {
        let handle = &self.member.handle;
        self.member.put("other", "").await;
        let compaction = pb::CompactionRequest { revision: handle.revision(), physical: false };
        self.member.propose(RequestField::Compaction, &compaction).await;
        handle.commit_backend().await.unwrap();

        // Each put publishes a view of the latest commit, so only a call can keep an older one open.
        while handle.backend().open_reader_count() > 1 {
            tokio::time::sleep(Duration::from_millis(200)).await;
            self.member.put("other", "").await;
        }
    }

    fn stall_refusals(&self) -> u64 {
        self.budget.client_limits().refusals(Limit::StallSeconds)
    }
}

/// The member's disk misses its page cache at random.
#[test]
fn frozen_list_of_cold_keys_releases_stale_view_and_still_completes() {
    run(async {
        let fixture = Fixture::start("", 256 << 20).await;
        let mut body = fixture.start_frozen_call(RANGE, &range_all_request()).await;
        fixture.compact_and_wait_for_release().await;

        let message = next_message(&mut body, &mut Default::default()).await.expect("a message");
        let kvs = pb::RangeResponse::decode(message).expect("a response").kvs;
        assert_eq!(kvs.len(), KEY_COUNT);
        for (number, kv) in kvs.iter().enumerate() {
            assert!(kv.value == vec![number as u8; VALUE_BYTES]);
        }
    });
}

#[tokio::test]
#[ignore = "soak: the shortest deadline is a minute"]
async fn soak_every_call_that_waits_with_stale_view_has_deadline() {
    let start = || Fixture::start("stall-seconds=1", 16 << 20);
    let list_without_memory = async {
        let fixture = start().await;
        let _body = fixture.start_frozen_call(RANGE, &range_all_request()).await;
        let _other_responses = fixture.use_up_memory();
        fixture.compact_and_wait_for_release().await;
        assert_eq!(fixture.stall_refusals(), 1);
    };

    let write_without_memory = async {
        let fixture = start().await;
        let _other_responses = fixture.use_up_memory();
        let deletion =
            pb::DeleteRangeRequest { key: "k001".into(), range_end: "k005".into(), prev_kv: true };
        let call = fixture.client.call("/etcdserverpb.KV/DeleteRange", &deletion);
        let release = async {
            wait_until(|| fixture.budget.waiter_count(MemoryAccount::Responses) > 0).await;
            fixture.compact_and_wait_for_release().await;
        };
        let (response, ()) = tokio::join!(call, release);
        assert!(!response.is_ok());
        assert_eq!(fixture.stall_refusals(), 1);
    };

    let snapshot = async {
        let fixture = start().await;
        let request = pb::SnapshotRequest {};
        let _body = fixture.start_frozen_call("/etcdserverpb.Maintenance/Snapshot", &request).await;
        fixture.compact_and_wait_for_release().await;
        assert_eq!(fixture.stall_refusals(), 1);
    };

    let all_calls = async { tokio::join!(list_without_memory, write_without_memory, snapshot) };
    tokio::time::timeout(Duration::from_mins(5), all_calls).await.expect("all views are released");
}
