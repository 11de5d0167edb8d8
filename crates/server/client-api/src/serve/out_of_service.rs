//! Closes the connections of clients while the member is out of service.
//!
//! A member that a full disk has left behind would let requests time out and watches fall silent.
//! Clients repeat few failed writes elsewhere, but all of them avoid an endpoint that closes its
//! connections, as that of an etcd does which has ended.

use std::cell::RefCell;
use std::rc::Rc;

use mainstay_connections::{ListenerKind, Protocol};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// The current period of service on one shard. Its token is cancelled when the period ends.
#[derive(Clone, Default)]
pub(crate) struct ServicePeriod(Rc<RefCell<CancellationToken>>);

impl ServicePeriod {
    /// Ends a period whenever the member goes out of service, and begins one when it is back.
    pub(crate) async fn follow(self, mut out_of_service: watch::Receiver<bool>) {
        while out_of_service.wait_for(|is_out| *is_out).await.is_ok() {
            self.0.borrow().cancel();
            if out_of_service.wait_for(|is_out| !*is_out).await.is_ok() {
                self.0.replace(CancellationToken::new());
            }
        }
    }

    /// Runs a connection, until it ends or the member goes out of service. Out of service, only
    /// HTTP/1 is served on the ports of clients, for probes and metrics.
    pub(crate) async fn run(
        &self,
        listener: ListenerKind,
        protocol: Protocol,
        serving: impl Future,
    ) {
        let period = self.0.borrow().clone();
        let is_exempt = match listener {
            ListenerKind::Peer | ListenerKind::Metrics => true,
            ListenerKind::Client | ListenerKind::ClientGrpc | ListenerKind::ClientHttp => {
                period.is_cancelled() && protocol != Protocol::Http2
            }
        };
        let period = if is_exempt { CancellationToken::new() } else { period };
        period.run_until_cancelled(serving).await;
    }
}
