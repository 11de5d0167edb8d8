//! Starts and stops the tasks for each peer as the membership changes.

use std::sync::Arc;

use mainstay_membership::Membership;
use mainstay_types::MemberId;
use mainstay_types::limits::{PEER_PIPELINE_POSTS, PEER_REMOTES_MAX};

use crate::peer::Peer;
use crate::post_queue::PostQueue;
use crate::requests::{pipeline, prober};
use crate::shared::{PeerTable, TransportState};
use crate::streams::{StreamKind, reader};

/// Updates the peer table to match `membership`. Senders that are not known as members are kept,
/// unless they were removed from the cluster.
pub(crate) fn update_members(shared: &Arc<TransportState>, membership: &Membership) {
    let local_id = shared.member_id();
    let _table_guard = shared.table_lock.lock();
    let old_table = shared.table.load();
    let mut new_table = PeerTable::default();

    let is_peer = |id: MemberId| id != local_id && !shared.local_member().is_removed(id);
    for member in membership.members().filter(|member| is_peer(member.id)) {
        let id = member.id;
        let urls = &member.peer_urls;
        let peer = match old_table.peers.get(&id) {
            Some(peer) => {
                if peer.url_picker.update(urls) {
                    tracing::info!(
                        "local-member-id" = %local_id,
                        "updated-remote-peer-id" = %id,
                        "updated-remote-peer-urls.json" = %serde_json::json!(urls),
                        "updated remote peer"
                    );
                }
                peer.recheck_version(shared);
                Arc::clone(peer)
            }
            None => {
                let peer = start_peer(shared, id, urls);
                tracing::info!(
                    "local-member-id" = %local_id,
                    "remote-peer-id" = %id,
                    "remote-peer-urls.json" = %serde_json::json!(urls),
                    "added remote peer"
                );
                peer
            }
        };
        new_table.peers.insert(id, peer);
    }

    let is_still_unknown_sender =
        |id: &MemberId| !new_table.peers.contains_key(id) && !membership.is_removed(*id);
    for (id, remote) in old_table.remotes.iter().filter(|(id, _)| is_still_unknown_sender(id)) {
        new_table.remotes.insert(*id, Arc::clone(remote));
    }

    let new_table = Arc::new(new_table);
    shared.table.store(Arc::clone(&new_table));

    for (id, peer) in old_table.peers.iter().chain(&old_table.remotes) {
        let is_retained = new_table.find(*id).is_some_and(|new_peer| Arc::ptr_eq(new_peer, peer));
        if !is_retained {
            peer.stop();
            tracing::info!(
                "local-member-id" = %local_id,
                "removed-remote-peer-id" = %id,
                "removed remote peer"
            );
        }
        // An unknown sender that has become a member has a new `Peer`, but keeps its metrics.
        if new_table.find(*id).is_none() {
            shared.stats.remove_peer(*id);
        }
    }
}

/// Adds a sender that is not known as a member, so that replies can reach it by POST.
pub(crate) fn add_unknown_sender(shared: &Arc<TransportState>, member: MemberId, urls: &[String]) {
    let is_known = shared.table.load().find(member).is_some();
    if is_known || member == shared.member_id() || shared.local_member().is_removed(member) {
        return;
    }

    let _table_guard = shared.table_lock.lock();
    let mut table = PeerTable::clone(&shared.table.load());
    if shared.is_stopping()
        || table.find(member).is_some()
        || table.remotes.len() >= PEER_REMOTES_MAX
    {
        return;
    }

    table.remotes.insert(member, start_pipeline(shared, member, urls));
    shared.table.store(Arc::new(table));
    tracing::info!(
        "local-member-id" = %shared.member_id(),
        "remote-peer-id" = %member,
        "remote-peer-urls.json" = %serde_json::json!(urls),
        "added new remote peer"
    );
}

/// Starts all tasks for a member of the cluster.
fn start_peer(shared: &Arc<TransportState>, id: MemberId, urls: &[String]) -> Arc<Peer> {
    let peer = start_pipeline(shared, id, urls);
    for kind in [StreamKind::Append, StreamKind::Message] {
        let reader_task = reader::run_stream_reader(Arc::clone(shared), Arc::clone(&peer), kind);
        peer.attach_task(shared.thread.spawn(reader_task));
    }

    let prober_task = prober::run_prober(Arc::clone(shared), Arc::clone(&peer));
    peer.attach_task(shared.thread.spawn(prober_task));
    tracing::info!("remote-peer-id" = %id, "started remote peer");
    peer
}

/// Creates a peer with only its POST tasks, which is enough to reply to an unknown sender.
pub(crate) fn start_pipeline(
    shared: &Arc<TransportState>,
    id: MemberId,
    urls: &[String],
) -> Arc<Peer> {
    let stats = shared.stats.for_peer(id);
    let (post_queue, post_receiver) = PostQueue::new();
    let peer = Arc::new(Peer::new(
        id,
        urls,
        stats,
        post_queue,
        shared.options.query_connections,
        shared.options.events.clone(),
    ));

    let post_receiver = Arc::new(tokio::sync::Mutex::new(post_receiver));
    for _ in 0..PEER_PIPELINE_POSTS {
        let pipeline_task = pipeline::run_post_worker(
            Arc::clone(shared),
            Arc::clone(&peer),
            Arc::clone(&post_receiver),
        );
        peer.attach_task(shared.thread.spawn(pipeline_task));
    }
    peer
}
