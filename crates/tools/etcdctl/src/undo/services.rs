//! Handles cluster IPs and node ports, which Kubernetes may reassign once a Service is deleted.

use std::collections::{BTreeMap, BTreeSet};

use mainstay_etcdutl::archive::{KeySelector, format_key};
use mainstay_proto::mvccpb::KeyValue;
use prost::Message as _;

use super::cluster::LiveCluster;
use super::metadata::decode_fields;
use super::plan::UndoStep;
use crate::error::EtcdctlError;

const SERVICES_PREFIX: &[u8] = b"/registry/services/specs/";
/// Holds the bitmap of allocated node ports. The API server repairs it only every three minutes.
const NODE_PORTS_KEY: &[u8] = b"/registry/ranges/servicenodeports";
/// The prefix of a protobuf-encoded Kubernetes object.
const PROTOBUF_MAGIC: &[u8] = b"k8s\0";

/// Kubernetes' `runtime.Unknown` message, which wraps every stored protobuf object.
#[derive(prost::Message)]
struct RangeAllocationEnvelope {
    #[prost(bytes, tag = "1")]
    kind: Vec<u8>,
    #[prost(message, required, tag = "2")]
    object: RangeAllocation,
}

#[derive(prost::Message)]
struct RangeAllocation {
    #[prost(bytes, tag = "1")]
    metadata: Vec<u8>,
    /// The port range, such as `30000-32767`.
    #[prost(string, tag = "2")]
    range: String,
    /// A big-endian bitmap whose lowest bit represents the first port.
    #[prost(bytes, tag = "3")]
    data: Vec<u8>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum ServiceAddress {
    ClusterIp(String),
    NodePort(u64),
}

fn parse_service_addresses(kv: &KeyValue) -> Vec<ServiceAddress> {
    let spec = &decode_fields(&kv.key, &kv.value)["spec"];
    let array_items = |name: &str| spec[name].as_array().into_iter().flatten();
    let ips = array_items("clusterIPs")
        .chain([&spec["clusterIP"]])
        .filter_map(|ip| ip.as_str())
        .filter(|ip| ip.parse::<std::net::IpAddr>().is_ok());
    let ports = array_items("ports")
        .map(|port| &port["nodePort"])
        .chain([&spec["healthCheckNodePort"]])
        .filter_map(|port| port.as_u64())
        .filter(|port| *port > 0);

    ips.map(|ip| ServiceAddress::ClusterIp(ip.to_owned()))
        .chain(ports.map(ServiceAddress::NodePort))
        .collect()
}

/// Maps each address of a restored Service to the step that restores it.
fn collect_restored_addresses(steps: &[UndoStep]) -> BTreeMap<ServiceAddress, &UndoStep> {
    let services = steps
        .iter()
        .filter(|step| step.action.is_put() && step.kv.key.starts_with(SERVICES_PREFIX));
    services
        .flat_map(|step| {
            parse_service_addresses(&step.kv).into_iter().map(move |address| (address, step))
        })
        .collect()
}

/// Rejects a plan that restores a Service whose address now belongs to another Service.
pub(super) async fn check_address_conflicts(
    cluster: &LiveCluster<'_>,
    steps: &[UndoStep],
) -> Result<(), EtcdctlError> {
    let restored_addresses = collect_restored_addresses(steps);
    if restored_addresses.is_empty() {
        return Ok(());
    }

    let replaced_keys: BTreeSet<_> =
        steps.iter().filter(|step| step.action.is_write()).map(|step| &step.kv.key).collect();
    let mut conflicts = Vec::new();
    let record_conflicts = |kv: KeyValue| {
        for address in
            parse_service_addresses(&kv).iter().filter(|_| !replaced_keys.contains(&kv.key))
        {
            let Some(step) = restored_addresses.get(address) else { continue };
            let [old_name, new_name] =
                [&step.kv.key, &kv.key].map(|key| format_key(&key[SERVICES_PREFIX.len()..]));
            conflicts.push(match address {
                ServiceAddress::ClusterIp(ip) => {
                    format!("{new_name} has the cluster IP {ip} of {old_name}")
                }
                ServiceAddress::NodePort(port) => {
                    format!("{new_name} has the node port {port} of {old_name}")
                }
            });
        }
        true
    };
    cluster.scan(&KeySelector::from_key(SERVICES_PREFIX, true), record_conflicts).await?;
    conflicts.dedup();
    if conflicts.is_empty() {
        return Ok(());
    }

    Err(EtcdctlError::general(format!(
        "Service addresses have been reassigned: {}. Give the newer Services other addresses, or \
         leave the old ones out of the selection. Deleting a Service also releases its load \
         balancer",
        conflicts.join("; ")
    )))
}

/// Marks the node ports of the restored Services as allocated, so that no new Service gets them.
pub(super) async fn reserve_node_ports(
    cluster: &LiveCluster<'_>,
    steps: &[UndoStep],
) -> Result<(), EtcdctlError> {
    let ports: Vec<u64> = collect_restored_addresses(steps)
        .into_keys()
        .filter_map(|address| match address {
            ServiceAddress::NodePort(port) => Some(port),
            ServiceAddress::ClusterIp(_) => None,
        })
        .collect();
    if ports.is_empty() {
        return Ok(());
    }

    // Retry if the API server changes the bitmap between the read and the write.
    while let Some(kv) = cluster.get(NODE_PORTS_KEY).await? {
        let Some(value) = mark_ports_allocated(&kv.value, &ports) else { break };
        let write_revision =
            cluster.compare_and_swap(&kv.key, kv.mod_revision, Some(value.into())).await??;
        if write_revision.is_some() {
            break;
        }
    }
    Ok(())
}

/// Sets the bits for `ports` in a value of [`NODE_PORTS_KEY`]. Returns `None` if it is malformed.
fn mark_ports_allocated(value: &[u8], ports: &[u64]) -> Option<Vec<u8>> {
    let mut envelope = RangeAllocationEnvelope::decode(value.strip_prefix(PROTOBUF_MAGIC)?).ok()?;
    let RangeAllocation { range, data: bitmap, .. } = &mut envelope.object;
    let (first_port, last_port) = range.split_once('-')?;
    let first_port = u64::from(first_port.parse::<u16>().ok()?);
    let last_port = u64::from(last_port.parse::<u16>().ok()?);

    // Switch to little-endian order, so that the bitmap grows at the end.
    bitmap.reverse();
    for port in ports.iter().filter(|port| (first_port..=last_port).contains(port)) {
        let offset = (port - first_port) as usize;
        bitmap.resize(bitmap.len().max(offset / 8 + 1), 0);
        bitmap[offset / 8] |= 1 << (offset % 8);
    }
    bitmap.reverse();

    Some([PROTOBUF_MAGIC, &envelope.encode_to_vec()].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserved_node_ports_are_set_in_big_endian_bitmap() {
        let encode_allocation = |data: &[u8]| {
            let object = RangeAllocation {
                metadata: Vec::new(),
                range: "30000-32767".into(),
                data: data.into(),
            };
            [
                PROTOBUF_MAGIC,
                &RangeAllocationEnvelope { kind: b"kind".into(), object }.encode_to_vec(),
            ]
            .concat()
        };

        assert_eq!(
            mark_ports_allocated(&encode_allocation(&[1]), &[30002, 30009, 80]),
            Some(encode_allocation(&[2, 5]))
        );
        assert_eq!(mark_ports_allocated(b"other", &[30002]), None);
    }
}
