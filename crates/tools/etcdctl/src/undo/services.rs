//! Cluster IPs and node ports, which Kubernetes gives out again once their Service is deleted.

use std::collections::{BTreeMap, BTreeSet};

use mainstay_etcdutl::archive::{Selector, show_key};
use mainstay_proto::mvccpb::KeyValue;
use prost::Message as _;

use super::cluster::Cluster;
use super::metadata::fields;
use super::plan::Step;
use crate::error::Failure;

const SERVICES: &[u8] = b"/registry/services/specs/";
/// The node ports in use. The API server repairs this key only every three minutes.
const NODE_PORTS: &[u8] = b"/registry/ranges/servicenodeports";
/// First bytes of an object in protobuf.
const MAGIC: &[u8] = b"k8s\0";

/// `runtime.Unknown`, the envelope of an object.
#[derive(prost::Message)]
struct Envelope {
    #[prost(bytes, tag = "1")]
    kind: Vec<u8>,
    #[prost(message, required, tag = "2")]
    object: RangeAllocation,
}

#[derive(prost::Message)]
struct RangeAllocation {
    #[prost(bytes, tag = "1")]
    metadata: Vec<u8>,
    /// Such as `30000-32767`.
    #[prost(string, tag = "2")]
    range: String,
    /// A number in big-endian order, whose lowest bit stands for the first port.
    #[prost(bytes, tag = "3")]
    data: Vec<u8>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Address {
    ClusterIp(String),
    NodePort(u64),
}

fn addresses(kv: &KeyValue) -> Vec<Address> {
    let spec = &fields(&kv.key, &kv.value)["spec"];
    let list = |name: &str| spec[name].as_array().into_iter().flatten();
    let ips = list("clusterIPs").chain([&spec["clusterIP"]]).filter_map(|ip| ip.as_str());
    let ips = ips.filter(|ip| ip.parse::<std::net::IpAddr>().is_ok());
    let ports = list("ports").map(|port| &port["nodePort"]).chain([&spec["healthCheckNodePort"]]);
    let ports = ports.filter_map(|port| port.as_u64()).filter(|port| *port > 0);
    ips.map(|ip| Address::ClusterIp(ip.to_owned())).chain(ports.map(Address::NodePort)).collect()
}

/// Returns the addresses of the Services that return, each with its step.
fn returning(steps: &[Step]) -> BTreeMap<Address, &Step> {
    let services = steps.iter().filter(|it| it.action.puts() && it.kv.key.starts_with(SERVICES));
    services.flat_map(|step| addresses(&step.kv).into_iter().map(move |it| (it, step))).collect()
}

/// Refuses a Service whose address another one has now.
pub(super) async fn check(cluster: &Cluster<'_>, steps: &[Step]) -> Result<(), Failure> {
    let wanted = returning(steps);
    if wanted.is_empty() {
        return Ok(());
    }
    let replaced: BTreeSet<_> =
        steps.iter().filter(|it| it.action.writes()).map(|it| &it.kv.key).collect();
    let mut taken = Vec::new();
    let visit = |kv: KeyValue| {
        for address in addresses(&kv).iter().filter(|_| !replaced.contains(&kv.key)) {
            let Some(step) = wanted.get(address) else { continue };
            let [old, new] = [&step.kv.key, &kv.key].map(|key| show_key(&key[SERVICES.len()..]));
            taken.push(match address {
                Address::ClusterIp(ip) => format!("{new} has the cluster IP {ip} of {old}"),
                Address::NodePort(port) => format!("{new} has the node port {port} of {old}"),
            });
        }
        true
    };
    cluster.scan(&Selector::of_key(SERVICES, true), visit).await?;
    taken.dedup();
    match taken.join("; ") {
        taken if taken.is_empty() => Ok(()),
        taken => Err(Failure::error(format!(
            "Service addresses have been reassigned: {taken}. Give the newer Services other \
             addresses, or leave the old ones out of the selection. Deleting a Service also \
             releases its load balancer"
        ))),
    }
}

/// Marks the node ports of the returning Services as used, so that no new Service gets them.
pub(super) async fn reserve_node_ports(
    cluster: &Cluster<'_>,
    steps: &[Step],
) -> Result<(), Failure> {
    let port = |address| if let Address::NodePort(port) = address { Some(port) } else { None };
    let ports: Vec<u64> = returning(steps).into_keys().filter_map(port).collect();
    while !ports.is_empty()
        && let Some(kv) = cluster.get(NODE_PORTS).await?
        && let Some(value) = with_ports(&kv.value, &ports)
        && cluster.replace(&kv.key, kv.mod_revision, Some(value.into())).await??.is_none()
    {}
    Ok(())
}

/// Returns the value of [`NODE_PORTS`] with these ports in use, or `None` if its form is unknown.
fn with_ports(value: &[u8], ports: &[u64]) -> Option<Vec<u8>> {
    let mut envelope = Envelope::decode(value.strip_prefix(MAGIC)?).ok()?;
    let RangeAllocation { range, data, .. } = &mut envelope.object;
    let (first, last) = range.split_once('-')?;
    let first = u64::from(first.parse::<u16>().ok()?);
    let last = u64::from(last.parse::<u16>().ok()?);
    data.reverse();
    for port in ports.iter().filter(|port| (first..=last).contains(port)) {
        let offset = (port - first) as usize;
        data.resize(data.len().max(offset / 8 + 1), 0);
        data[offset / 8] |= 1 << (offset % 8);
    }
    data.reverse();
    Some([MAGIC, &envelope.encode_to_vec()].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_become_bits_of_a_big_endian_number() {
        let value = |data: &[u8]| {
            let object = RangeAllocation {
                metadata: Vec::new(),
                range: "30000-32767".into(),
                data: data.into(),
            };
            [MAGIC, &Envelope { kind: b"kind".into(), object }.encode_to_vec()].concat()
        };
        assert_eq!(with_ports(&value(&[1]), &[30002, 30009, 80]), Some(value(&[2, 5])));
        assert_eq!(with_ports(b"other", &[30002]), None);
    }
}
