//! Relays in front of the peer listeners, which can block the data between any two members, in one
//! direction or both.
//!
//! A block behaves as in a real network: no connection is refused or closed, and the data continues
//! after the block. The sender of a connection is found in the system's tables, so the relays do
//! not change the messages.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::TcpListener as StdListener;
use std::sync::{Arc, Mutex};

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

/// Blocked pairs (from, to).
type Cuts = BTreeSet<(usize, usize)>;

/// Relays of a cluster.
pub struct Relays {
    cuts: watch::Sender<Cuts>,
    /// Members by their process id.
    pids: Arc<Mutex<BTreeMap<u32, usize>>>,
    runtime: tokio::runtime::Runtime,
}

impl Default for Relays {
    fn default() -> Relays {
        Relays::new()
    }
}

impl Relays {
    /// Returns an object without relays.
    ///
    /// # Panics
    /// The system refuses a thread.
    pub fn new() -> Relays {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let pids = Arc::new(Mutex::new(BTreeMap::new()));
        Relays { cuts: watch::Sender::new(Cuts::new()), pids, runtime: runtime.expect("a thread") }
    }

    /// Starts a relay in front of member `n`, which listens on `port`. Returns the relay's port,
    /// which is not in `taken`.
    ///
    /// # Panics
    /// The system has no free port.
    pub fn start_relay(&self, n: usize, port: u16, taken: &BTreeSet<u16>) -> u16 {
        let mut passed_over = Vec::new();
        let (listener, known) = loop {
            let listener = StdListener::bind("127.0.0.1:0").expect("a free port");
            let known = listener.local_addr().expect("bound").port();
            if !taken.contains(&known) {
                break (listener, known);
            }
            // Keep the port in use until another one is found.
            passed_over.push(listener);
        };
        listener.set_nonblocking(true).expect("a socket can wait");
        let pids = Arc::clone(&self.pids);
        let cuts = self.cuts.clone();
        self.runtime.spawn(async move {
            let listener = TcpListener::from_std(listener).expect("inside an event loop");
            while let Ok((near, from)) = listener.accept().await {
                let pids = Arc::clone(&pids);
                let cuts = cuts.subscribe();
                tokio::spawn(async move {
                    // Peers dial a stopped member all the time, and the system's table is slow.
                    if TcpStream::connect(("127.0.0.1", port)).await.is_err() {
                        return;
                    }
                    let from = tokio::task::spawn_blocking(move || {
                        member_of_port(from.port(), known, &pids)
                    })
                    .await;
                    relay(near, port, from.ok().flatten(), n, cuts).await;
                });
            }
        });
        known
    }

    /// Records the process of member `n`.
    ///
    /// # Panics
    /// Never.
    pub fn record_process(&self, n: usize, pid: u32) {
        let mut pids = self.pids.lock().expect("nobody panics with it");
        pids.retain(|_, member| *member != n);
        pids.insert(pid, n);
    }

    /// Blocks the data from `from` to `to`.
    pub fn cut(&self, from: usize, to: usize) {
        self.cuts.send_modify(|cuts| cuts.extend([(from, to)]));
    }

    /// Ends all blocks.
    pub fn heal(&self) {
        self.cuts.send_modify(BTreeSet::clear);
    }
}

/// Returns the member whose process has a connection from `port` to the port `relay`.
fn member_of_port(port: u16, relay: u16, pids: &Mutex<BTreeMap<u32, usize>>) -> Option<usize> {
    let table = fs::read_to_string("/proc/net/tcp").ok()?;
    let mine = format!("0100007F:{port:04X}");
    let theirs = format!("0100007F:{relay:04X}");
    let inode = table.lines().find_map(|line| {
        let mut words = line.split_ascii_whitespace();
        (words.nth(1)? == mine && words.next()? == theirs)
            .then(|| words.nth(6).map(str::to_owned))?
    })?;
    let wanted = format!("socket:[{inode}]");
    let pids = pids.lock().ok()?.clone();
    pids.into_iter().find_map(|(pid, n)| {
        let mut files = fs::read_dir(format!("/proc/{pid}/fd")).ok()?.flatten();
        let holds = |file: fs::DirEntry| {
            fs::read_link(file.path()).is_ok_and(|link| link.as_os_str() == wanted.as_str())
        };
        files.any(holds).then_some(n)
    })
}

async fn relay(
    near: TcpStream,
    port: u16,
    from: Option<usize>,
    to: usize,
    cuts: watch::Receiver<Cuts>,
) {
    // The connection comes from outside of the cluster.
    let from = from.unwrap_or(usize::MAX);
    let mut before = cuts.clone();
    open(&mut before, (from, to)).await;
    let Ok(far) = TcpStream::connect(("127.0.0.1", port)).await else { return };
    // Disable Nagle's algorithm, as members do, so that small messages are not delayed.
    let _ = (near.set_nodelay(true), far.set_nodelay(true));
    let (near_read, near_write) = near.into_split();
    let (far_read, far_write) = far.into_split();
    tokio::join!(
        copy(near_read, far_write, (from, to), cuts.clone()),
        copy(far_read, near_write, (to, from), cuts),
    );
}

/// Waits until this pair is not blocked.
async fn open(cuts: &mut watch::Receiver<Cuts>, pair: (usize, usize)) {
    // An error means that the relays are being dropped.
    let _ = cuts.wait_for(|cuts| !cuts.contains(&pair)).await;
}

async fn copy(
    mut read: OwnedReadHalf,
    mut write: OwnedWriteHalf,
    pair: (usize, usize),
    mut cuts: watch::Receiver<Cuts>,
) {
    let mut bytes = vec![0; 64 << 10];
    loop {
        let got = read.read(&mut bytes).await;
        // A block also delays the end of a connection.
        open(&mut cuts, pair).await;
        let Ok(len @ 1..) = got else { break };
        if write.write_all(&bytes[..len]).await.is_err() {
            break;
        }
    }
    // Pass the end of the connection on. The reader may already be gone.
    let _ = write.shutdown().await;
}
