//! Describes how the watchers of a workload are distributed over streams and keys.

/// Maximum number of connections for watch streams.
const CONNECTIONS_MAX: u64 = 10;

/// The watchers and streams of a watch workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct WatchFanout {
    /// Total number of watchers across all streams.
    pub(crate) watchers: u64,
    /// Number of watch streams, over which the watchers are spread evenly.
    pub(crate) streams: u64,
    /// Whether each watcher watches its own key. Otherwise all watch one prefix.
    pub(crate) has_key_per_watcher: bool,
}

impl WatchFanout {
    /// Parses `1000s100`: 1000 watchers on 100 streams.
    pub(crate) fn parse(text: &str, has_key_per_watcher: bool) -> Option<WatchFanout> {
        let (watchers, streams) = text.split_once('s')?;
        let watchers = watchers.parse().ok()?;
        let streams = streams.parse().ok()?;
        (streams > 0 && watchers >= streams).then_some(WatchFanout {
            watchers,
            streams,
            has_key_per_watcher,
        })
    }

    /// Returns the number of connections that the streams share.
    pub(crate) fn connection_count(self) -> usize {
        self.streams.min(CONNECTIONS_MAX) as usize
    }

    pub(crate) fn deliveries_per_put(self) -> u64 {
        if self.has_key_per_watcher { 1 } else { self.watchers }
    }
}
