//! Times in which containers were away because somebody changed their manifests.

use std::fmt;

use crate::Bed;

/// Time in which a container was away, in milliseconds since 1970.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Away {
    /// Name of the host.
    pub host: String,
    /// Name of the container.
    pub container: String,
    /// Time of the signal that ended the container.
    pub from: u64,
    /// Latest time at which the container was certainly away. A probe may notice its return late.
    pub confirmed: u64,
    /// Time at which the next process was ready, if there was one.
    pub until: Option<u64>,
}

impl fmt::Display for Away {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Away { host, container, from, until, .. } = self;
        match until {
            Some(until) => write!(f, "{container} of {host} was away {} ms", until - from),
            None => write!(f, "{container} of {host} is away"),
        }
    }
}

impl Bed {
    /// Returns when containers were away because of their manifests, in order. The operator itself
    /// is not among them.
    pub fn restarts(&self) -> Vec<Away> {
        let mut all: Vec<Away> = self
            .hosts
            .iter()
            .flat_map(|host| away(host.name(), &host.read("/run/kubelet/events")))
            .filter(|away| !away.container.contains("operator"))
            .collect();
        all.sort_by_key(|away| away.from);
        all
    }
}

/// Reads the events of a host.
fn away(host: &str, events: &str) -> Vec<Away> {
    let mut all: Vec<Away> = Vec::new();
    for line in events.lines() {
        let mut words = line.split(' ');
        let (Some(time), Some(kind), Some(container)) = (words.next(), words.next(), words.next())
        else {
            continue;
        };
        let time = time.parse().unwrap_or_default();
        match kind {
            // A revision that is taken back was never ready, so the container is still away.
            "stop"
                if all.iter().any(|away| away.container == container && away.until.is_none()) => {}
            "stop" => all.push(Away {
                host: host.to_owned(),
                container: container.to_owned(),
                from: time,
                confirmed: time,
                until: None,
            }),
            "start" | "refused" | "ready" => {
                let last = all.iter_mut().rfind(|away| away.container == container);
                if let Some(last) = last.filter(|last| last.until.is_none()) {
                    if kind == "ready" {
                        last.until = Some(time);
                    } else {
                        last.confirmed = last.confirmed.max(time);
                    }
                }
            }
            _ => {}
        }
    }
    all
}

/// Returns the pairs of containers that were away at the same time.
pub fn overlaps(restarts: &[Away]) -> Vec<String> {
    let pairs = restarts.windows(2);
    let together = pairs.filter(|pair| pair[0].until.is_none() || pair[0].confirmed > pair[1].from);
    together.map(|pair| format!("{}, and {}", pair[0], pair[1])).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn containers_that_are_away_together_are_found() {
        let one = "10 start etcd\n20 ready etcd\n30 stop etcd\n35 exit etcd\n36 start etcd\n\
                   38 refused etcd\n40 ready etcd\n";
        let restarts = away("a", one);
        assert_eq!(restarts.len(), 1);
        assert_eq!((restarts[0].from, restarts[0].until), (30, Some(40)));
        let with = |from| {
            let later = Away { host: "b".to_owned(), from, until: None, ..restarts[0].clone() };
            overlaps(&[restarts[0].clone(), later]).len()
        };
        assert_eq!((with(37), with(38)), (1, 0));
    }
}
