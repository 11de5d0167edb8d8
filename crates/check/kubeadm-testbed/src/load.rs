//! Clients that write and check Secrets while hosts restart, lose members or change keys.
//!
//! One client writes through the load balancer. One reader for each API server, and one for the
//! load balancer, ask for every acknowledged Secret in turn. A server that is away is no fault. A
//! lost or wrong value is one, and so is a value that a server cannot decrypt.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::https::{Connection, base64};
use crate::{Bed, eventually};

/// Pause between two requests of a client, which keeps the load of the machine low.
const PAUSE: Duration = Duration::from_millis(800);
/// Pause after a server was away.
const AWAY: Duration = Duration::from_secs(1);
/// Number of Secrets that the writer creates. Afterwards only the counter changes.
const SECRETS: u64 = 20;
/// Path of the Secrets in the API.
const PATH: &str = "/api/v1/namespaces/default/secrets";
/// Words of an API server that cannot read a stored value.
const UNREADABLE: [&str; 5] = ["transform", "decrypt", "prefix", "padding", "cipher"];

/// Running clients.
pub struct Load {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

/// Results of all clients.
#[derive(Debug)]
pub struct Summary {
    /// Acknowledged writes.
    pub writes: u64,
    /// Values that were read and right.
    pub reads: u64,
    /// Longest time in which no write was acknowledged.
    pub pause: Duration,
    /// Lost, wrong and unreadable values.
    pub faults: Vec<String>,
}

#[derive(Default)]
struct Shared {
    over: AtomicBool,
    /// Acknowledged Secrets with their values.
    secrets: Mutex<BTreeMap<String, String>>,
    /// Last acknowledged value of the counter.
    counter: AtomicU64,
    writes: AtomicU64,
    reads: AtomicU64,
    /// Longest time without an acknowledged write, in milliseconds.
    pause: AtomicU64,
    faults: Mutex<Vec<String>>,
}

impl Load {
    /// Starts the clients of a cluster.
    pub fn start(bed: &Bed) -> Load {
        let shared = Arc::new(Shared::default());
        let mut threads = Vec::new();
        let mut api = bed.api();
        let writer = Arc::clone(&shared);
        threads.push(thread::spawn(move || writer.write(&mut api)));
        let servers = (0..bed.hosts.len()).map(|n| (format!("node-{}", n + 1), bed.server(n)));
        for (name, mut api) in servers.chain([("the load balancer".to_owned(), bed.api())]) {
            let reader = Arc::clone(&shared);
            threads.push(thread::spawn(move || reader.read(&name, &mut api)));
        }
        Load { shared, threads }
    }

    /// Creates `count` more Secrets, of which the readers ask for one in a hundred.
    ///
    /// # Panics
    /// A Secret is refused.
    pub fn fill(&self, bed: &Bed, count: u64) {
        thread::scope(|scope| {
            for part in 0..4 {
                let mut api = bed.api();
                scope.spawn(move || {
                    for n in (part..count).step_by(4) {
                        let name = format!("many-{n}");
                        eventually(
                            &name,
                            || self.shared.create(&mut api, &name).err(),
                            Option::is_none,
                        );
                        if n % 100 != 0 {
                            self.shared.secrets.lock().expect("no client panicked").remove(&name);
                        }
                    }
                });
            }
        });
    }

    /// Returns the acknowledged writes so far.
    pub fn writes(&self) -> u64 {
        self.shared.writes.load(Ordering::Relaxed)
    }

    /// Ends the clients after each reader has asked for every Secret once more.
    ///
    /// # Panics
    /// A client has panicked.
    pub fn finish(mut self) -> Summary {
        self.shared.over.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            thread.join().expect("a client");
        }
        let read = |number: &AtomicU64| number.load(Ordering::Relaxed);
        let faults = std::mem::take(&mut *self.shared.faults.lock().expect("no client panicked"));
        Summary {
            writes: read(&self.shared.writes),
            reads: read(&self.shared.reads),
            pause: Duration::from_millis(read(&self.shared.pause)),
            faults,
        }
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.shared.over.store(true, Ordering::Relaxed);
    }
}

impl Shared {
    fn over(&self) -> bool {
        self.over.load(Ordering::Relaxed)
    }

    fn fault(&self, what: String) {
        let mut faults = self.faults.lock().expect("no client panicked");
        // One cause may show in every Secret.
        if faults.len() < 20 {
            faults.push(what);
        }
    }

    /// Creates a Secret whose value contains its name. A response may get lost after the effect, so
    /// a Secret that exists already is acknowledged.
    fn create(&self, api: &mut Connection, name: &str) -> io::Result<()> {
        let value = format!("plain value of {name}");
        let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name},
                            "stringData": {"value": value}});
        let answer = api.request("POST", PATH, "application/json", &secret.to_string())?;
        if !matches!(answer.status, 201 | 409) {
            return Err(io::Error::other(String::from_utf8_lossy(&answer.body).into_owned()));
        }
        self.secrets.lock().expect("no client panicked").insert(name.to_owned(), value);
        Ok(())
    }

    /// Increments the counter. The version of the object refuses a late request.
    fn count(&self, api: &mut Connection) -> io::Result<()> {
        let path = format!("{PATH}/counter");
        let answer = api.get(&path)?;
        if answer.status == 404 && self.counter.load(Ordering::Relaxed) == 0 {
            let secret = json!({"apiVersion": "v1", "kind": "Secret",
                                "metadata": {"name": "counter"}, "stringData": {"value": "0"}});
            api.request("POST", PATH, "application/json", &secret.to_string())?;
            return Ok(());
        }
        let object = answer.json();
        let Some(value) = value(&object).and_then(|value| value.parse::<u64>().ok()) else {
            return Err(io::Error::other("no counter"));
        };
        let patch = json!({"metadata": {"resourceVersion": object["metadata"]["resourceVersion"]},
                           "stringData": {"value": (value + 1).to_string()}});
        let kind = "application/merge-patch+json";
        let answer = api.request("PATCH", &path, kind, &patch.to_string())?;
        if answer.status != 200 {
            return Err(io::Error::other("no acknowledgement"));
        }
        self.counter.store(value + 1, Ordering::Relaxed);
        Ok(())
    }

    fn write(&self, api: &mut Connection) {
        let mut made = 0;
        let mut last = Instant::now();
        while !self.over() {
            let done = if made < SECRETS && made <= self.counter.load(Ordering::Relaxed) {
                self.create(api, &format!("secret-{made}")).map(|()| made += 1)
            } else {
                self.count(api)
            };
            if done.is_ok() {
                self.writes.fetch_add(1, Ordering::Relaxed);
                let pause = u64::try_from(last.elapsed().as_millis()).unwrap_or(u64::MAX);
                self.pause.fetch_max(pause, Ordering::Relaxed);
                last = Instant::now();
            }
            thread::sleep(if done.is_ok() { PAUSE } else { AWAY });
        }
    }

    fn read(&self, server: &str, api: &mut Connection) {
        loop {
            let last = self.over();
            let secrets = self.secrets.lock().expect("no client panicked").clone();
            for (name, wanted) in &secrets {
                // A server that is away at the end is not waited for.
                while !self.check(server, api, name, wanted) {
                    if self.over() {
                        return;
                    }
                    thread::sleep(AWAY);
                }
                thread::sleep(if self.over() { Duration::ZERO } else { PAUSE });
            }
            if last {
                break;
            }
            thread::sleep(PAUSE);
        }
    }

    /// Asks for a Secret and for the counter. Returns false if the server is away.
    fn check(&self, server: &str, api: &mut Connection, name: &str, wanted: &str) -> bool {
        let floor = self.counter.load(Ordering::Relaxed);
        let Ok(answer) = api.get(&format!("{PATH}/{name}")) else { return false };
        let read = value(&answer.json());
        let text = String::from_utf8_lossy(&answer.body);
        match answer.status {
            200 if read.as_deref() == Some(wanted) => {}
            200 | 404 => self.fault(format!("{server}: {name} is {read:?}: {text}")),
            _ if UNREADABLE.iter().any(|word| text.contains(word)) => {
                self.fault(format!("{server}: {name}: {text}"));
            }
            // Etcd may have no leader at this moment.
            _ => return false,
        }
        self.reads.fetch_add(1, Ordering::Relaxed);
        let Ok(answer) = api.get(&format!("{PATH}/counter")) else { return false };
        let read = value(&answer.json()).and_then(|value| value.parse::<u64>().ok());
        if answer.status == 200 && read.is_none_or(|read| read < floor) {
            self.fault(format!("{server}: the counter is {read:?} after {floor}"));
        }
        true
    }
}

/// Returns the value of a Secret.
fn value(secret: &Value) -> Option<String> {
    let value = base64(secret["data"]["value"].as_str()?).ok()?;
    String::from_utf8(value).ok()
}
