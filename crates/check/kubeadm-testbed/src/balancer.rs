//! Load balancer that forwards TCP connections to the API servers that report ready.

use std::io;
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use crate::https::ControlPlaneConnection;

/// Interval between health checks of an unready server. All other delays are multiples of it.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A running load balancer. Dropping it stops the accept loop and the health checks.
pub(crate) struct LoadBalancer {
    address: SocketAddr,
    is_stopped: Arc<AtomicBool>,
}

/// An API server to which connections can be forwarded.
struct BackendServer {
    address: SocketAddr,
    is_ready: AtomicBool,
}

impl LoadBalancer {
    /// Listens on `address` and distributes connections over `servers` in round-robin order.
    pub(crate) fn start(address: SocketAddr, servers: &[SocketAddr]) -> io::Result<LoadBalancer> {
        let listener = TcpListener::bind(address)?;
        let is_stopped = Arc::new(AtomicBool::new(false));
        let new_backend = |address: &SocketAddr| {
            Arc::new(BackendServer { address: *address, is_ready: AtomicBool::new(false) })
        };
        let servers: Vec<Arc<BackendServer>> = servers.iter().map(new_backend).collect();

        for server in &servers {
            let server = Arc::clone(server);
            let is_stopped = Arc::clone(&is_stopped);
            thread::spawn(move || {
                let mut connection =
                    ControlPlaneConnection::for_probe(server.address, true, CHECK_INTERVAL * 10);
                while !is_stopped.load(Ordering::Relaxed) {
                    let is_ready =
                        connection.get("/readyz").is_ok_and(|response| response.status == 200);
                    server.is_ready.store(is_ready, Ordering::Relaxed);
                    thread::sleep(if is_ready { CHECK_INTERVAL * 2 } else { CHECK_INTERVAL });
                }
            });
        }

        let should_stop_accepting = Arc::clone(&is_stopped);
        thread::spawn(move || {
            let connection_count = AtomicUsize::new(0);
            for client in listener.incoming() {
                if should_stop_accepting.load(Ordering::Relaxed) {
                    break;
                }

                let first_index = connection_count.fetch_add(1, Ordering::Relaxed);
                let ready_server = (0..servers.len())
                    .map(|offset| &servers[(first_index + offset) % servers.len()])
                    .find(|server| server.is_ready.load(Ordering::Relaxed));
                // If no server is ready, the client's connection is closed immediately.
                if let (Ok(client), Some(server)) = (client, ready_server) {
                    let address = server.address;
                    thread::spawn(move || forward_connection(client, address));
                }
            }
        });

        Ok(LoadBalancer { address, is_stopped })
    }
}

impl Drop for LoadBalancer {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::Relaxed);
        // Connect once to wake up the thread that is blocked in `accept`.
        let _ = TcpStream::connect_timeout(&self.address, CHECK_INTERVAL);
    }
}

/// Copies bytes in both directions until both sides have closed the connection.
fn forward_connection(client: TcpStream, server_address: SocketAddr) {
    let Ok(server) = TcpStream::connect_timeout(&server_address, CHECK_INTERVAL * 4) else {
        return;
    };
    let Ok(client_writer) = client.try_clone() else { return };
    let Ok(server_reader) = server.try_clone() else { return };

    let response_thread = thread::spawn(move || copy_until_closed(server_reader, client_writer));
    copy_until_closed(client, server);
    // A panic in the response thread affects only this connection.
    let _ = response_thread.join();
}

fn copy_until_closed(mut source: TcpStream, mut destination: TcpStream) {
    // An I/O error is treated like a closed connection.
    let _ = io::copy(&mut source, &mut destination);
    let _ = destination.shutdown(Shutdown::Write);
    let _ = source.shutdown(Shutdown::Read);
}
