//! Tests for what a connection counts, and for the end of its turn.

use std::sync::Arc;
use std::task::Waker;

use super::*;
use crate::admission::AdmissionControl;

fn frame(kind: u8, flags: u8, length: usize) -> Vec<u8> {
    let [.., high, middle, low] = length.to_be_bytes();
    let mut frame = vec![high, middle, low, kind, flags, 0, 0, 0, 1];
    frame.resize(HEADER_BYTES + length, 7);
    frame
}

fn untrusted() -> Admission {
    Admission::new(
        &Arc::new(AdmissionControl::new(Arc::default(), 100, std::time::Duration::ZERO)),
        "",
    )
}

#[test]
fn headers_are_counted_as_they_unpack() {
    let ticket = untrusted();
    let mut frames = Frames::new(None);
    frames.count_frames(&[0; PREFACE_BYTES], &ticket).expect("the preface");
    let bomb = frame(HEADERS, 4, 2_000);
    let each = mainstay_types::limits::UNTRUSTED_HEADERS_FACTOR * 2_000;
    let fits = (64 << 20) / each;
    let may_be_read =
        || ticket.poll_read(&mut Context::from_waker(std::task::Waker::noop())).is_ready();
    let mut bombs = 0;
    while may_be_read() {
        frames.count_frames(&bomb, &ticket).expect("a frame");
        bombs += 1;
        assert!(bombs <= fits, "it holds more than all may hold");
    }
    assert!(bombs > fits / 2);
}

#[test]
fn a_connection_with_many_frames_of_any_kind_is_read_in_the_next_round() {
    for each in [frame(HEADERS, 4, 40), frame(PING, 0, 8), frame(3, 0, 4), frame(0xbb, 0, 0)] {
        let ticket = Rc::new(untrusted());
        ticket.mark_trusted();
        let sent = [vec![0; PREFACE_BYTES], each.repeat(3 * FRAMES_PER_POLL_MAX)].concat();
        let tick = PollTick::default();
        let mut guarded = FloodGuard::http2(&sent[..], ticket, tick.clone(), None);
        let mut reads = |frames: usize| {
            let mut room = vec![0; frames * each.len()];
            let mut cx = Context::from_waker(Waker::noop());
            Pin::new(&mut guarded).poll_read(&mut cx, &mut ReadBuf::new(&mut room)).is_ready()
        };
        assert!(reads(FRAMES_PER_POLL_MAX / 2) && reads(FRAMES_PER_POLL_MAX));
        assert!(!reads(1) && !reads(1), "others come first, however often it asks");
        tick.begin();
        assert!(reads(1));
    }
}
