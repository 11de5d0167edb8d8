//! Checks the wake-ups and the closing of a queue.

use std::sync::Arc;
use std::time::Duration;

use loom::thread;

use super::check;
use crate::queue::{Inbox, RecvError, Sender, TrySendError, bounded};

#[test]
fn every_kind_of_send_wakes_receiver() {
    let sends: [fn(&Sender<u8>); 4] = [
        |sender| sender.try_send(1).unwrap(),
        |sender| sender.force_send(1),
        |sender| sender.force_send_first(1),
        |sender| drop(sender.send_replacing(1, |_| true)),
    ];
    for send in sends {
        check(move || {
            let (sender, receiver) = bounded(1);
            let consumer = thread::spawn(move || {
                assert!(receiver.wait(None));
                receiver.try_recv()
            });

            send(&sender);
            assert_eq!(consumer.join().unwrap(), Some(1));
        });
    }
}

#[test]
fn two_items_wake_two_receivers() {
    check(|| {
        let (sender, receiver) = bounded(2);
        let consumers = [receiver.clone(), receiver]
            .map(|receiver| thread::spawn(move || receiver.recv_timeout(Duration::MAX)));

        sender.try_send(1).unwrap();
        sender.try_send(2).unwrap();
        let mut items = consumers.map(|consumer| consumer.join().unwrap().unwrap());
        items.sort_unstable();
        assert_eq!(items, [1, 2]);
    });
}

#[test]
fn dropping_last_sender_wakes_all_receivers() {
    check(|| {
        let (sender, receiver) = bounded::<u8>(1);
        let inbox = receiver.clone();
        let consumer = thread::spawn(move || receiver.recv());
        let part = thread::spawn(move || inbox.wait(None));

        drop(sender);
        assert_eq!(consumer.join().unwrap(), Err(RecvError::Closed));
        assert!(!part.join().unwrap());
    });
}

#[test]
fn interruption_wakes_receiver_without_item() {
    check(|| {
        let (_sender, receiver) = bounded::<u8>(1);
        let interrupt = receiver.interrupter();
        let part = thread::spawn(move || receiver.wait(None));

        interrupt();
        assert!(part.join().unwrap());
    });
}

/// A request that stayed in the queue of a stopped thread would keep its caller waiting.
#[test]
fn dropping_last_receiver_releases_every_request() {
    check(|| {
        let (sender, receiver) = bounded(2);
        let request = Arc::new(());
        let other_sender = sender.clone();
        let consumer = thread::spawn(move || drop(receiver));

        other_sender.force_send(Arc::clone(&request));
        drop(other_sender);
        consumer.join().unwrap();
        assert_eq!(sender.try_send(Arc::clone(&request)), Err(TrySendError::Closed));
        assert_eq!(Arc::strong_count(&request), 1);
    });
}

#[test]
fn remaining_receiver_keeps_queue_open() {
    check(|| {
        let (sender, receiver) = bounded(1);
        let other_receiver = receiver.clone();
        let consumer = thread::spawn(move || drop(other_receiver));

        let other_sender = sender.clone();
        consumer.join().unwrap();
        assert_eq!(other_sender.try_send(1), Ok(()));
        assert_eq!(receiver.try_recv(), Some(1));
    });
}
