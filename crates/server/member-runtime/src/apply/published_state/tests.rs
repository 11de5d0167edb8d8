//! Tests of the order and the invariants of publication.

use mainstay_env::Disk;
use mainstay_env_sim::SimDisk;

use super::*;
use crate::RuntimeOptions;
use crate::startup::boot::boot;
use crate::startup::test_member::{SmallSegments, TestMember};

fn options() -> RuntimeOptions {
    RuntimeOptions { data_dir: "/m".into(), disk_reserve_mib: 0, ..RuntimeOptions::default() }
}

fn state_machine_at_revision(revision: usize) -> StateMachine {
    let disk = SimDisk::new(1);
    let mut member = TestMember::start(&disk, &options());
    for number in 1..revision {
        member.put(number);
    }
    member.stop();

    let disk: Arc<dyn Disk> = Arc::new(disk.copy());
    boot(&disk, &options(), 1, &mut SmallSegments).expect("the member boots").state_machine
}

/// A watcher that is catching up reads from the newest view of the keys. Its stream must learn of
/// changed permissions before that view is published, or it could send keys that are now forbidden.
#[test]
fn snapshot_install_announces_auth_change_before_new_keys_are_visible() {
    let published = PublishedState::new(&state_machine_at_revision(1), Index(0));
    let snapshot_state = state_machine_at_revision(2);
    let auth_changes = published.subscribe_to_auth_changes();
    let is_published = || published.revision() == 2;

    std::thread::scope(|scope| {
        // Holding the borrow blocks the publisher when it sends its notification.
        let _read_guard = auth_changes.borrow();
        scope.spawn(|| published.publish_snapshot(&snapshot_state));
        mainstay_testing::until("the publisher to block", || {
            published.auth.is_changing() || is_published()
        });
        assert!(!is_published());
    });
    assert!(is_published());
}

#[test]
#[should_panic(expected = "the published revision never decreases, but 1 follows 2")]
fn publishing_older_view_panics() {
    let published = PublishedState::new(&state_machine_at_revision(2), Index(0));
    published.publish_view(published.view().try_load().unwrap());
    published.publish_view(state_machine_at_revision(1).view());
}

#[test]
#[should_panic(expected = "the applied index never decreases, but 4 follows 5")]
fn publishing_lower_applied_index_panics() {
    let published = PublishedState::new(&state_machine_at_revision(1), Index(5));
    published.publish_applied_index(Index(5));
    published.publish_applied_index(Index(4));
}

#[test]
#[should_panic(expected = "no event is newer than the view, but revision 3 exceeds 2")]
fn publishing_event_before_its_view_panics() {
    let published = PublishedState::new(&state_machine_at_revision(2), Index(0));
    let batch_at = |revision| RevisionChanges::Keys { revision, keys: Vec::new(), memory_bytes: 0 };
    published.publish_events(vec![batch_at(2)], drop);
    published.publish_events(vec![batch_at(2), batch_at(3)], drop);
}

#[test]
fn blocked_reader_gets_view_of_snapshot_or_error_after_failure() {
    let published = PublishedState::new(&state_machine_at_revision(1), Index(0));
    let read_revision = || published.view().blocking_load().ok().map(|view| view.revision());

    std::thread::scope(|scope| {
        published.view().withdraw();
        let reader = scope.spawn(read_revision);
        published.publish_snapshot(&state_machine_at_revision(2));
        assert_eq!(reader.join().unwrap(), Some(2));

        published.view().withdraw();
        let reader = scope.spawn(read_revision);
        published.view().close();
        assert_eq!(reader.join().unwrap(), None);
    });
}
