//! Tests for the allowance of empty frames, and for the order of reads.

use std::pin::pin;
use std::sync::Arc;
use std::task::Waker;

use super::*;
use crate::admission::AdmissionControl;
use crate::fair_queue::FairQueue;

fn frame(kind: u8, flags: u8, length: usize) -> Vec<u8> {
    let [.., high, middle, low] = length.to_be_bytes();
    let mut frame = vec![high, middle, low, kind, flags, 0, 0, 0, 1];
    frame.resize(HEADER_BYTES + length, 7);
    frame
}

fn untrusted() -> Admission {
    Admission::new(&Arc::new(AdmissionControl::new(100, Duration::ZERO)), "")
}

fn fresh() -> (FrameBudget, Admission) {
    let (mut frames, ticket) = (FrameBudget::new(None), untrusted());
    ticket.mark_trusted();
    // A time in the future keeps the allowance from growing while a test stalls.
    frames.refilled_at += std::time::Duration::from_secs(3_600);
    frames.count_frames(&[0; PREFACE_BYTES], &ticket).expect("the preface");
    (frames, ticket)
}

/// Returns how many frames pass, cut into pieces of this length, up to three times the allowance.
/// `answer` bytes are written after each frame.
fn passed(each: &[u8], piece: usize, answer: usize) -> u32 {
    let (mut frames, ticket) = fresh();
    for count in 0..3 * EMPTY_FRAMES_BURST {
        for piece in each.chunks(piece) {
            if frames.count_frames(piece, &ticket).is_err() {
                return count;
            }
        }
        frames.count_written(answer);
    }
    3 * EMPTY_FRAMES_BURST
}

#[test]
fn empty_frames_are_few() {
    for each in [frame(PING, 0, 8), frame(SETTINGS, 0, 6), frame(2, 0, 5), frame(3, 0, 4)] {
        for piece in [1, 4, 100] {
            // Automatic responses do not raise the allowance.
            let answer = if each[3] == PING { PONG_BYTES } else { 0 };
            let count = passed(&each, piece, answer);
            assert!(count >= EMPTY_FRAMES_BURST, "{count} of {}", each[3]);
            assert!(count < 2 * EMPTY_FRAMES_BURST, "{count} of {}", each[3]);
        }
    }
    assert!(passed(&frame(DATA, 0, 0), 9, 0) < 2 * EMPTY_FRAMES_BURST);
    assert!(passed(&frame(0xbb, 0, 0), 9, 0) < 2 * EMPTY_FRAMES_BURST);
}

#[test]
fn honest_clients_pay() {
    let all = 3 * EMPTY_FRAMES_BURST;
    let call = [frame(HEADERS, 4, 40), frame(DATA, END_STREAM, 30), frame(3, 0, 4)].concat();
    assert_eq!(passed(&call, 7, 0), all, "calls that are given up");
    assert_eq!(passed(&frame(DATA, END_STREAM, 0), 9, 0), all, "ends of streams");
    assert_eq!(passed(&frame(PING, 0, 8), 9, PONG_BYTES + 40), all, "a ping for each event");
}

#[test]
fn only_resets_of_calls_that_were_not_accepted_slow_an_untrusted_client_down() {
    for is_accepted in [true, false] {
        let ((mut frames, _), untrusted) = (fresh(), untrusted());
        frames.count_frames(&frame(HEADERS, 4, 40), &untrusted).expect("a call");
        if is_accepted {
            frames.begin_poll();
        }
        frames.count_frames(&frame(RST_STREAM, 0, 4), &untrusted).expect("a reset");
        assert_eq!(frames.early_resets, u32::from(!is_accepted));
    }
}

#[test]
fn headers_are_counted_as_they_unpack() {
    let ticket = untrusted();
    let mut frames = FrameBudget::new(None);
    frames.count_frames(&[0; PREFACE_BYTES], &ticket).expect("the preface");
    let bomb = frame(HEADERS, 4, 2_000);
    let each = mainstay_types::limits::UNTRUSTED_HEADERS_FACTOR * 2_000;
    let fits = mainstay_types::limits::UNTRUSTED_BYTES_MAX / each;
    let may_be_read =
        || ticket.poll_read(&Context::from_waker(std::task::Waker::noop())).is_ready();
    let mut bombs = 0;
    while may_be_read() {
        frames.count_frames(&bomb, &ticket).expect("a frame");
        bombs += 1;
        assert!(bombs <= fits, "it holds more than all may hold");
    }
    assert!(bombs > fits / 2);
}

#[test]
fn connection_with_many_new_calls_is_read_in_the_next_round() {
    let ticket = Rc::new(untrusted());
    ticket.mark_trusted();
    let (call, streams) = (frame(HEADERS, 4, 40), Rc::new(FairQueue::new(1).flow()));
    let sent = [vec![0; PREFACE_BYTES], call.repeat(3 * NEW_CALLS_PER_POLL_MAX)].concat();
    let way = FairQueue::new(1).flow();
    let turn = PollTick::default();
    let mut metered =
        FloodGuard::http2(&sent[..], ticket, way, Rc::clone(&streams), turn.clone(), None);
    let mut reads = |calls: usize| {
        let mut room = vec![0; calls * call.len()];
        let mut cx = Context::from_waker(Waker::noop());
        Pin::new(&mut metered).poll_read(&mut cx, &mut ReadBuf::new(&mut room)).is_ready()
    };
    assert!(reads(NEW_CALLS_PER_POLL_MAX / 2) && reads(NEW_CALLS_PER_POLL_MAX));
    assert!(!reads(1) && !reads(1), "others come first, however often it asks");
    turn.begin();
    assert!(reads(1));
    // One stream begins, and the next one has to wait.
    let cx = Context::from_waker(Waker::noop());
    assert!(streams.poll_acquire(&Rc::default(), &cx).is_ready());
    assert!(reads(1));
    assert!(streams.poll_acquire(&Rc::default(), &cx).is_pending());
    assert!(!reads(1) && !reads(1), "not while its own streams wait");
}

#[test]
fn connection_with_waiting_streams_is_read_in_small_portions() {
    let ticket = Rc::new(untrusted());
    ticket.mark_trusted();
    let (reading, streams) = (FairQueue::new(1), FairQueue::new(1));
    let own = Rc::new(streams.flow());
    let sent = [vec![0; PREFACE_BYTES], frame(DATA, 0, 60_000)].concat();
    let (way, turn) = (reading.flow(), PollTick::default());
    let mut metered = FloodGuard::http2(&sent[..], ticket, way, Rc::clone(&own), turn, None);
    let mut cx = Context::from_waker(Waker::noop());
    let mut read = || {
        let mut room = vec![0; 10_000];
        let mut room = ReadBuf::new(&mut room);
        let ready = Pin::new(&mut metered).poll_read(&mut cx, &mut room).is_ready();
        ready.then(|| room.filled().len())
    };
    assert_eq!(read(), Some(10_000));
    let (first, second) = (Rc::default(), Rc::default());
    let cx = Context::from_waker(Waker::noop());
    assert!(
        own.poll_acquire(&first, &cx).is_ready() && own.poll_acquire(&second, &cx).is_pending()
    );
    assert_eq!(read(), None);
    let mut keeper = pin!(streams.run());
    let mut cx = Context::from_waker(Waker::noop());
    assert!(
        keeper.as_mut().poll(&mut cx).is_pending() && own.poll_acquire(&second, &cx).is_ready()
    );
    // Another connection was admitted in this round.
    assert!(reading.flow().poll_acquire(&Rc::default(), &cx).is_ready());
    assert_eq!(read(), None);
    assert!(pin!(reading.run()).poll(&mut cx).is_pending());
    assert_eq!(read(), Some(UNTRUSTED_READ_BYTES));
    assert_eq!(read(), Some(10_000));
}
