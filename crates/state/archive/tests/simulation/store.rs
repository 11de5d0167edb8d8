//! A store in memory that loses, delays and repeats requests.

use std::collections::BTreeMap;
use std::io::{self, Cursor, Read};
use std::sync::Arc;

use bytes::Bytes;
use mainstay_archive::{Listed, Store, StoreError};
use mainstay_env::{Clock as _, Rng as _};
use mainstay_env_sim::{SimClock, SimRng};
use parking_lot::Mutex;

pub(crate) struct State {
    /// Bytes and time of creation.
    pub(crate) objects: BTreeMap<String, (Bytes, u64)>,
    /// One of so many requests has a fault; 0 is none.
    pub(crate) faults: u64,
    pub(crate) is_away: bool,
    /// Whether bases are refused, as by a store without room for them.
    pub(crate) is_full: bool,
    /// Whether a creation replaces an object, as in a store without conditional writes.
    pub(crate) overwrites: bool,
    /// Start of the names of objects that cannot be read, as in cold storage.
    pub(crate) cold: Option<&'static str>,
    /// Part of the names of objects whose reads are denied.
    pub(crate) denied: Option<&'static str>,
    /// Whether uploaded bases silently lose their last byte.
    pub(crate) truncates_bases: bool,
    /// Creations whose callers have given up.
    delayed: Vec<(String, Bytes)>,
    clock: Arc<SimClock>,
    rng: SimRng,
}

pub(crate) struct SimStore(pub(crate) Mutex<State>);

fn lost() -> StoreError {
    io::Error::from(io::ErrorKind::TimedOut).into()
}

impl SimStore {
    pub(crate) fn new(clock: Arc<SimClock>, rng: SimRng) -> SimStore {
        let (objects, faults, is_away, is_full, overwrites, cold, delayed) = Default::default();
        SimStore(Mutex::new(State {
            objects,
            faults,
            is_away,
            is_full,
            overwrites,
            cold,
            denied: None,
            truncates_bases: false,
            delayed,
            clock,
            rng,
        }))
    }

    /// Runs a request, unless it is lost. A delayed creation may arrive before it.
    fn request<T>(
        &self,
        run: impl FnOnce(&mut State) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let state = &mut *self.0.lock();
        if state.is_away || state.has_fault() {
            return Err(lost());
        }
        if let Some((name, bytes)) = state.rng.one_in(4).then(|| state.delayed.pop()).flatten() {
            let _ = state.create(&name, bytes);
        }
        run(state)
    }
}

impl State {
    fn has_fault(&mut self) -> bool {
        self.faults > 0 && self.rng.one_in(self.faults)
    }

    fn create(&mut self, name: &str, bytes: Bytes) -> Result<(), StoreError> {
        if self.objects.contains_key(name) && !self.overwrites {
            return Err(StoreError::Exists);
        }
        self.objects.insert(name.to_owned(), (bytes, self.clock.wall().as_millis() as u64));
        Ok(())
    }
}

impl Store for SimStore {
    fn create(&self, name: &str, bytes: Bytes) -> Result<(), StoreError> {
        self.request(|state| match state.has_fault().then(|| state.rng.below(3)) {
            None => state.create(name, bytes),
            Some(0) => state.create(name, bytes).and(Err(lost())),
            Some(1) => state.create(name, bytes.clone()).and(state.create(name, bytes)),
            Some(_) => {
                state.delayed.push((name.to_owned(), bytes));
                Err(lost())
            }
        })
    }

    fn upload(&self, name: &str, from: &mut dyn Read) -> Result<(), StoreError> {
        if self.0.lock().is_full {
            return Err(io::Error::from(io::ErrorKind::StorageFull).into());
        }
        let mut bytes = Vec::new();
        from.read_to_end(&mut bytes)?;
        if self.0.lock().truncates_bases {
            bytes.pop();
        }
        self.create(name, bytes.into())
    }

    fn open(&self, name: &str) -> Result<Box<dyn Read>, StoreError> {
        if self.0.lock().cold.is_some_and(|start| name.starts_with(start)) {
            return Err(lost());
        }
        if self.0.lock().denied.is_some_and(|part| name.contains(part)) {
            return Err(StoreError::Withheld(io::ErrorKind::PermissionDenied.into()));
        }
        let object =
            self.request(|state| state.objects.get(name).cloned().ok_or(StoreError::Missing))?;
        Ok(Box::new(Cursor::new(object.0)))
    }

    fn list(&self, directory: &str, after: &str, limit: usize) -> Result<Vec<Listed>, StoreError> {
        let prefix = format!("{directory}/");
        self.request(|state| {
            let objects = state.objects.range(format!("{prefix}{after}\0")..);
            let listed = objects.map_while(|(name, (bytes, created))| {
                let name = name.strip_prefix(&prefix)?.to_owned();
                Some(Listed { name, bytes: bytes.len() as u64, created: *created })
            });
            Ok(listed.take(limit).collect())
        })
    }

    fn directories(&self) -> Result<Vec<String>, StoreError> {
        self.request(|state| {
            // In a file system, a directory is there before its first object.
            let all = state.objects.keys().chain(state.delayed.iter().map(|(name, _)| name));
            let first = all.filter_map(|name| name.split_once('/'));
            let mut names: Vec<String> = first.map(|(directory, _)| directory.to_owned()).collect();
            names.sort();
            names.dedup();
            Ok(names)
        })
    }

    fn delete(&self, name: &str) -> Result<(), StoreError> {
        self.request(|state| Ok(state.objects.remove(name))).map(drop)
    }
}
