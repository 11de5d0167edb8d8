//! Accepts connections and copies their bytes to and from a member.

use std::cell::RefCell;
use std::convert::Infallible;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use mainstay_connections::connection_permit;
use mainstay_dial::{TCP_KEEPALIVE, TcpDialer, deadline_after, host_and_port, set_tcp_options};
use mainstay_env_os::{OsRng, descriptor_limit};
use mainstay_types::format_duration;
use mainstay_types::limits::RESERVED_FDS;
use tokio::io::copy_bidirectional_with_sizes;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::{LocalSet, spawn_local};

use super::targets::{Target, Targets};

/// Timeout of a dial, after which another member is tried.
const DIAL_TIMEOUT: Duration = Duration::from_secs(5);
/// Size of the copy buffer for each direction of a connection.
const COPY_BUFFER_BYTES: usize = 16 << 10;
/// Pause after the system refused to accept a connection.
const REFUSED_PAUSE: Duration = Duration::from_millis(100);

struct Gateway {
    targets: RefCell<Targets>,
    rng: RefCell<OsRng>,
    retry_delay: Duration,
}

/// Accepts connections and passes each one on to a member.
pub(super) async fn run(
    listener: TcpListener,
    targets: Vec<Target>,
    retry_delay: Duration,
) -> Infallible {
    let targets = RefCell::new(Targets::new(targets));
    let gateway = Rc::new(Gateway { targets, rng: RefCell::default(), retry_delay });
    let permits = Arc::new(Semaphore::new(connections_max()));
    let accepting = async {
        spawn_local(redial_unreachable(Rc::clone(&gateway)));
        loop {
            // At the limit, connections wait in the system's queue. (The semaphore is never
            // closed.)
            let permit = connection_permit(&permits).await.ok();
            match listener.accept().await {
                Ok((client, _)) => {
                    let gateway = Rc::clone(&gateway);
                    spawn_local(async move {
                        gateway.forward(client).await;
                        drop(permit);
                    });
                }
                Err(error) => {
                    tracing::warn!(%error, "failed to accept a connection");
                    tokio::time::sleep(REFUSED_PAUSE).await;
                }
            }
        }
    };
    LocalSet::new().run_until(accepting).await
}

/// Maximum number of connections. Each one takes two descriptors.
fn connections_max() -> usize {
    let all = descriptor_limit();
    let half = all.saturating_sub(RESERVED_FDS.min(all / 2)) / 2;
    usize::try_from(half).unwrap_or(usize::MAX).clamp(1, Semaphore::MAX_PERMITS)
}

/// Connects to a member.
pub(super) async fn dial(address: &str) -> io::Result<TcpStream> {
    let (host, port) = host_and_port(address)?;
    TcpDialer::default().dial(host, port, deadline_after(DIAL_TIMEOUT)).await
}

impl Gateway {
    /// Copies bytes until both ends have closed. Closes the connection when no member is reachable.
    async fn forward(&self, mut client: TcpStream) {
        set_tcp_options(&client, TCP_KEEPALIVE);
        let Some(mut member) = self.dial_member().await else { return };
        // The client and the member see any error themselves.
        let _ = copy_bidirectional_with_sizes(
            &mut client,
            &mut member,
            COPY_BUFFER_BYTES,
            COPY_BUFFER_BYTES,
        )
        .await;
    }

    /// Connects to the first member that answers, and marks the others as away.
    async fn dial_member(&self) -> Option<TcpStream> {
        loop {
            let next = self.targets.borrow_mut().next(&mut *self.rng.borrow_mut())?;
            let address = self.targets.borrow().all[next].address.clone();
            match dial(&address).await {
                Ok(socket) => return Some(socket),
                Err(error) => {
                    self.targets.borrow_mut().all[next].unreachable = true;
                    tracing::warn!(
                        address,
                        interval = %format_duration(self.retry_delay),
                        %error,
                        "deactivated endpoint"
                    );
                }
            }
        }
    }
}

/// Dials the members that are away at each retry interval, and marks those that answer as back.
async fn redial_unreachable(gateway: Rc<Gateway>) {
    loop {
        tokio::time::sleep(gateway.retry_delay).await;
        let count = gateway.targets.borrow().all.len();
        for at in 0..count {
            let Target { address, unreachable: away, .. } =
                gateway.targets.borrow().all[at].clone();
            if !away {
                continue;
            }
            match dial(&address).await {
                Ok(_) => {
                    gateway.targets.borrow_mut().all[at].unreachable = false;
                    tracing::info!(address, "activated");
                }
                Err(error) => tracing::warn!(
                    address,
                    interval = %format_duration(gateway.retry_delay),
                    %error,
                    "failed to activate endpoint (stay inactive for another interval)"
                ),
            }
        }
    }
}
