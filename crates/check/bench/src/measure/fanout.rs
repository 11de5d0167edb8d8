//! Shape of a watch load.

/// Maximum number of connections for watch streams.
const CONNECTIONS: u64 = 10;

/// Numbers of watchers and streams.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Fanout {
    /// Number of watchers on all streams.
    pub(crate) watchers: u64,
    /// Number of watch streams, with equal numbers of watchers.
    pub(crate) streams: u64,
    /// Whether each watcher watches its own key. Otherwise all watch one prefix.
    pub(crate) own_key: bool,
}

impl Fanout {
    /// Parses `1000s100`: 1000 watchers on 100 streams.
    pub(crate) fn parse(text: &str, own_key: bool) -> Option<Fanout> {
        let (watchers, streams) = text.split_once('s')?;
        let watchers = watchers.parse().ok()?;
        let streams = streams.parse().ok()?;
        (streams > 0 && watchers >= streams).then_some(Fanout { watchers, streams, own_key })
    }

    /// Returns the number of connections for the streams.
    pub(crate) fn connections(self) -> usize {
        self.streams.min(CONNECTIONS) as usize
    }

    pub(crate) fn deliveries_per_put(self) -> u64 {
        if self.own_key { 1 } else { self.watchers }
    }
}
