//! Starts and stops the tasks of each peer, as the membership changes.

use std::sync::Arc;

use mainstay_membership::Membership;
use mainstay_types::MemberId;
use mainstay_types::limits::{PEER_PIPELINE_POSTS, PEER_REMOTES_MAX};

use crate::peer::Peer;
use crate::post_queue::PostQueue;
use crate::requests::{pipeline, prober};
use crate::shared::{PeerTable, Shared};
use crate::streams::{StreamKind, reader};

/// Makes the other members of `membership` the peers of this one. Unknown senders are kept,
/// unless they were removed from the cluster.
pub(crate) fn update_members(shared: &Arc<Shared>, membership: &Membership) {
    let me = shared.me().1;
    let _changing = shared.table_lock.lock();
    let before = shared.table.load();
    let mut table = PeerTable::default();
    for member in membership.members().filter(|member| member.id != me) {
        let id = member.id;
        let urls = &member.peer_urls;
        let peer = match before.peers.get(&id) {
            Some(peer) => {
                if peer.picker.update(urls) {
                    tracing::info!(
                        "local-member-id" = %me,
                        "updated-remote-peer-id" = %id,
                        "updated-remote-peer-urls" = urls.join(","),
                        "updated remote peer"
                    );
                }
                peer.recheck_version(shared);
                Arc::clone(peer)
            }
            None => {
                let peer = start(shared, id, urls);
                tracing::info!(
                    "local-member-id" = %me,
                    "remote-peer-id" = %id,
                    "remote-peer-urls" = urls.join(","),
                    "added remote peer"
                );
                peer
            }
        };
        table.peers.insert(id, peer);
    }
    let stays = |id: &MemberId| !table.peers.contains_key(id) && !membership.is_removed(*id);
    for (id, remote) in before.remotes.iter().filter(|(id, _)| stays(id)) {
        table.remotes.insert(*id, Arc::clone(remote));
    }
    let table = Arc::new(table);
    shared.table.store(Arc::clone(&table));
    for (id, peer) in before.peers.iter().chain(&before.remotes) {
        let kept = table.find(*id).is_some_and(|kept| Arc::ptr_eq(kept, peer));
        if !kept {
            peer.stop();
            tracing::info!(
                "local-member-id" = %me,
                "removed-remote-peer-id" = %id,
                "removed remote peer"
            );
        }
    }
}

/// Adds a sender that is not known as a member, so that replies can reach it by POST.
pub(crate) fn add_remote(shared: &Arc<Shared>, member: MemberId, urls: &[String]) {
    let known = shared.table.load().find(member).is_some();
    if known || member == shared.me().1 || shared.local().is_removed(member) {
        return;
    }
    let _changing = shared.table_lock.lock();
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
        "local-member-id" = %shared.me().1,
        "remote-peer-id" = %member,
        "remote-peer-urls" = urls.join(","),
        "added new remote peer"
    );
}

/// Starts all tasks for a member of the cluster.
fn start(shared: &Arc<Shared>, id: MemberId, urls: &[String]) -> Arc<Peer> {
    let peer = start_pipeline(shared, id, urls);
    for kind in [StreamKind::App, StreamKind::Plain] {
        let reading = reader::run(Arc::clone(shared), Arc::clone(&peer), kind);
        peer.attach_task(shared.thread.spawn(reading));
    }
    let probing = prober::run(Arc::clone(shared), Arc::clone(&peer));
    peer.attach_task(shared.thread.spawn(probing));
    tracing::info!("remote-peer-id" = %id, "started remote peer");
    peer
}

/// Starts only the POST tasks, for a sender that is not known as a member yet.
pub(crate) fn start_pipeline(shared: &Arc<Shared>, id: MemberId, urls: &[String]) -> Arc<Peer> {
    let stats = shared.stats.of(id);
    let (posts, waiting) = PostQueue::new();
    let peer = Arc::new(Peer::new(
        id,
        urls,
        stats,
        posts,
        shared.options.query_connections,
        shared.options.events.clone(),
    ));
    let waiting = Arc::new(tokio::sync::Mutex::new(waiting));
    for _ in 0..PEER_PIPELINE_POSTS {
        let post = pipeline::run(Arc::clone(shared), Arc::clone(&peer), Arc::clone(&waiting));
        peer.attach_task(shared.thread.spawn(post));
    }
    peer
}
