//! Benchmark of a db that is much larger than the memory of its member: loading, a start, a
//! compaction, a defragmentation, a backup, and the replacement of the member.

use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use mainstay_proto::etcdserverpb as pb;

use crate::measure::cgroup::Cgroup;
use crate::measure::figures::{Figures, ReadAndPutProbes, Turns, during, seconds};
use crate::measure::fill::{Fill, fill};
use crate::measure::grpc_client::{Connection, GrpcError};
use crate::measure::loads::{Kind, Space};
use crate::measure::process::{self, MB};
use crate::measure::report::print_line;
use crate::measure::rows::{Loop, Row};
use crate::measure::runner::{Plan, run};
use crate::measure::servers::{Recipe, Server, remove};
use crate::scenarios::compare::Pair;
use crate::scenarios::maintenance::run_ctl;
use crate::scenarios::space::{bytes_of, compact, defragment};

/// The first rate of puts is measured with so many times fewer keys.
const SMALL_DIVISOR: u64 = 80;
const QUOTA_FLAG: &str = "--quota-backend-bytes=-1";
/// Time between two attempts to promote the new member, and the time for all of them.
const PROMOTION_INTERVAL: Duration = Duration::from_millis(500);
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(900);

/// Runs the servers in turns, each with `memory` bytes, and prints the table.
pub(crate) async fn large(pair: &Pair, memory: u64) -> anyhow::Result<()> {
    let mut all = Turns::default();
    for side in pair.turns() {
        let mut recipe = pair.recipe(side, None);
        recipe.flags.insert(0, QUOTA_FLAG.to_owned());
        remove(&recipe.data_dir)?;
        let cgroup = Cgroup::new("first", memory)?;
        let mut turn = Turn { pair, recipe: &recipe, figures: Figures::default() };
        let done = turn.run(&cgroup, memory).await;
        all.add_turn(side, turn.figures);
        remove(&recipe.data_dir)?;
        done.with_context(|| format!("{}: see {}", recipe.name, recipe.log().display()))?;
    }
    print_line(&format!(
        "\n{} keys of {} B in {} MB of memory, cached pages included. Puts and reads beside each task, \
         1,000 per second each, open loop.\n",
        pair.keys,
        pair.value_bytes,
        memory as f64 / MB
    ));
    all.print();
    Ok(())
}

/// The turn of one side.
struct Turn<'a> {
    pair: &'a Pair,
    recipe: &'a Recipe<'a>,
    figures: Figures,
}

impl Turn<'_> {
    async fn run(&mut self, cgroup: &Cgroup, memory: u64) -> anyhow::Result<()> {
        let (server, _) = self.start(cgroup).await?;
        self.load(&server, 10, "small", (self.pair.keys / SMALL_DIVISOR).max(1)).await?;
        server.kill();
        remove(&self.recipe.data_dir)?;
        let (server, _) = self.start(cgroup).await?;
        self.load(&server, 20, "large", self.pair.keys).await?;
        server.kill();
        let (server, ready) = self.start(cgroup).await?;
        self.figures.add(30, "ready after a kill, s", ready.as_secs_f64());
        let to = Connection::open(&server.endpoint).await?;
        self.task(&server, 40, "compaction", compact(&server.endpoint, &to)).await?;
        self.task(&server, 50, "defragment", defragment(&to)).await?;
        self.figures.add(55, "file after that, MB", self.file_bytes() / MB);
        let backup = self.recipe.data_dir.with_extension("snapshot");
        let path = backup.display().to_string();
        let endpoint = format!("--endpoints={}", server.endpoint.address);
        let etcdctl = self.recipe.binary.with_file_name("etcdctl");
        self.task(&server, 60, "save", run_ctl(&etcdctl, &["snapshot", "save", &path, &endpoint]))
            .await?;
        std::fs::remove_file(&backup).context(path)?;
        self.replace(server, &Cgroup::new("second", memory)?).await
    }

    async fn start(&self, cgroup: &Cgroup) -> anyhow::Result<(Server, Duration)> {
        let begun = Instant::now();
        let mut server = Server::spawn_in(self.recipe, cgroup)?;
        server.wait_ready(begun, &self.recipe.log()).await?;
        Ok((server, begun.elapsed()))
    }

    fn file_bytes(&self) -> f64 {
        bytes_of(&self.recipe.data_dir.join("member/snap/db"))
    }

    /// Fills the server, and measures puts of random keys.
    async fn load(
        &mut self,
        server: &Server,
        position: u8,
        name: &str,
        keys: u64,
    ) -> anyhow::Result<()> {
        let Pair { value_bytes, warm_up, time, .. } = *self.pair;
        let plan = Fill { keys, among: None, value_bytes, batch: 10, clients: 16, connections: 4 };
        let (filled, span) = during(fill(&server.endpoint, plan)).await;
        filled.context("filling")?;
        self.figures.add(position, format!("{name}: loading, s"), seconds(span));
        self.figures.add(position + 1, format!("{name}: file, MB"), self.file_bytes() / MB);
        let row = Row { kind: Kind::Put, loop_: Loop::Closed(64) };
        let space = Space { keys, value_bytes, pinned: 0 };
        let puts = run(&server.target(), &Plan { row, space, warm_up, time }).await?;
        ensure!(puts.errors == 0, "{row}: {}", puts.last_error);
        self.figures.add(position + 2, format!("{name}: {row}, per second"), puts.per_second);
        self.figures.add(position + 3, format!("{name}: {row}, p99 ms"), puts.p99_ms);
        self.figures.add(
            position + 4,
            format!("{name}: highest RSS, MB"),
            process::read(server.pid()).rss_peak as f64 / MB,
        );
        Ok(())
    }

    /// Measures `work`, and the probes beside it.
    async fn task<E: Into<anyhow::Error>>(
        &mut self,
        server: &Server,
        position: u8,
        name: &str,
        work: impl Future<Output = Result<(), E>>,
    ) -> anyhow::Result<()> {
        let probes = ReadAndPutProbes::start(&server.endpoint).await?;
        let (done, span) = during(work).await;
        done.map_err(Into::into).context(name.to_owned())?;
        self.figures.add(position, format!("{name}, s"), seconds(span));
        self.figures.add_latencies(position + 1, name, &probes.stop().await?, span);
        Ok(())
    }

    /// Adds a learner, promotes it, and removes the first member.
    async fn replace(&mut self, first: Server, cgroup: &Cgroup) -> anyhow::Result<()> {
        let mut recipe = self.recipe.clone();
        recipe.name = "second";
        recipe.data_dir.set_file_name("second.etcd");
        recipe.ports = mainstay_testing::free_ports();
        recipe.others = vec![(self.recipe.name.to_owned(), self.recipe.peer_address())];
        recipe.flags.push("--initial-cluster-state=existing".to_owned());
        remove(&recipe.data_dir)?;
        let to = Connection::open(&first.endpoint).await?;
        let add = pb::MemberAddRequest {
            peer_ur_ls: vec![format!("http://{}", recipe.peer_address())],
            is_learner: true,
        };
        let added: pb::MemberAddResponse =
            to.unary("/etcdserverpb.Cluster/MemberAdd", &add).await?;
        let (old, new) = added
            .header
            .zip(added.member)
            .map(|(header, new)| (header.member_id, new.id))
            .context("no member was added")?;
        let mut second = Server::spawn_in(&recipe, cgroup)?;
        let promote = pb::MemberPromoteRequest { id: new };
        self.task(&first, 70, "new member until promoted", change(&to, "MemberPromote", promote))
            .await?;
        second.wait_ready(Instant::now(), &recipe.log()).await?;
        let transfer = pb::MoveLeaderRequest { target_id: new };
        to.unary::<_, pb::MoveLeaderResponse>("/etcdserverpb.Maintenance/MoveLeader", &transfer)
            .await?;
        self.figures.add(
            75,
            "first member: highest RSS since the kill, MB",
            process::read(first.pid()).rss_peak as f64 / MB,
        );
        let to = Connection::open(&second.endpoint).await?;
        change(&to, "MemberRemove", pb::MemberRemoveRequest { id: old }).await?;
        first.kill();
        let all = pb::RangeRequest {
            key: "k".into(),
            range_end: "l".into(),
            count_only: true,
            ..Default::default()
        };
        let found: pb::RangeResponse = to.unary("/etcdserverpb.KV/Range", &all).await?;
        ensure!(found.count as u64 == self.pair.keys, "the new member has {} keys", found.count);
        self.figures.add(
            76,
            "new member: highest RSS, MB",
            process::read(second.pid()).rss_peak as f64 / MB,
        );
        second.kill();
        remove(&recipe.data_dir)
    }
}

/// Repeats a change of the members until the cluster is ready for it.
async fn change(
    to: &Connection,
    call: &str,
    request: impl prost::Message,
) -> Result<(), GrpcError> {
    let path = format!("/etcdserverpb.Cluster/{call}");
    let deadline = Instant::now() + PROMOTION_TIMEOUT;
    loop {
        match to.unary::<_, ()>(&path, &request).await {
            Err(GrpcError::Status { .. }) if Instant::now() < deadline => {
                tokio::time::sleep(PROMOTION_INTERVAL).await
            }
            done => return done,
        }
    }
}
