//! Load balancer for the API: forwards TCP connections to API servers that say they are ready.

use std::io;
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use crate::https::Connection;

/// Interval between two checks of a server.
const CHECK: Duration = Duration::from_secs(1);

/// Running load balancer, which accepts nothing more after it is dropped.
pub(crate) struct Balancer {
    address: SocketAddr,
    over: Arc<AtomicBool>,
}

/// Server behind the balancer.
struct Server {
    address: SocketAddr,
    ready: AtomicBool,
}

impl Balancer {
    /// Listens on `address`, and forwards to `servers` in turn.
    pub(crate) fn start(address: SocketAddr, servers: &[SocketAddr]) -> io::Result<Balancer> {
        let listener = TcpListener::bind(address)?;
        let over = Arc::new(AtomicBool::new(false));
        let server = |address: &SocketAddr| {
            Arc::new(Server { address: *address, ready: AtomicBool::new(false) })
        };
        let servers: Vec<Arc<Server>> = servers.iter().map(server).collect();
        for server in &servers {
            let server = Arc::clone(server);
            let over = Arc::clone(&over);
            thread::spawn(move || {
                let mut connection = Connection::probe(server.address, true, CHECK * 10);
                while !over.load(Ordering::Relaxed) {
                    let ready = connection.get("/readyz").is_ok_and(|told| told.status == 200);
                    server.ready.store(ready, Ordering::Relaxed);
                    thread::sleep(if ready { CHECK * 2 } else { CHECK });
                }
            });
        }
        let ended = Arc::clone(&over);
        thread::spawn(move || {
            let turn = AtomicUsize::new(0);
            for client in listener.incoming() {
                if ended.load(Ordering::Relaxed) {
                    break;
                }
                let turn = turn.fetch_add(1, Ordering::Relaxed);
                let ready = |n: &usize| servers[*n].ready.load(Ordering::Relaxed);
                let all = (0..servers.len()).map(|n| (turn + n) % servers.len());
                // Without a server the client sees a connection that ends at once.
                if let (Ok(client), Some(n)) = (client, all.into_iter().find(ready)) {
                    let address = servers[n].address;
                    thread::spawn(move || forward(client, address));
                }
            }
        });
        Ok(Balancer { address, over })
    }
}

impl Drop for Balancer {
    fn drop(&mut self) {
        self.over.store(true, Ordering::Relaxed);
        // The connection wakes the thread that accepts.
        let _ = TcpStream::connect_timeout(&self.address, CHECK);
    }
}

/// Copies bytes in both directions until both sides have ended.
fn forward(client: TcpStream, server: SocketAddr) {
    let Ok(server) = TcpStream::connect_timeout(&server, CHECK * 4) else { return };
    let (Ok(client_too), Ok(server_too)) = (client.try_clone(), server.try_clone()) else { return };
    let back = thread::spawn(move || copy(server_too, client_too));
    copy(client, server);
    // A panic of the other direction ends only this connection.
    let _ = back.join();
}

fn copy(mut from: TcpStream, mut to: TcpStream) {
    // An error has the same end as a connection that is closed.
    let _ = io::copy(&mut from, &mut to);
    let _ = to.shutdown(Shutdown::Write);
    let _ = from.shutdown(Shutdown::Read);
}
