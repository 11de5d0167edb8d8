//! Tests for header accounting and for the frame limit per poll.

use std::sync::Arc;
use std::task::Waker;

use mainstay_limits::memory::MemoryBudget;

use super::*;
use crate::admission::AdmissionControl;

fn encode_frame(frame_type: u8, flags: u8, payload_len: usize) -> Vec<u8> {
    let [.., high, middle, low] = payload_len.to_be_bytes();
    let mut frame = vec![high, middle, low, frame_type, flags, 0, 0, 0, 1];
    frame.resize(FRAME_HEADER_BYTES + payload_len, 7);
    frame
}

fn untrusted_admission() -> ConnectionAdmission {
    let control = AdmissionControl::new(MemoryBudget::for_tests(), 100, std::time::Duration::ZERO);
    ConnectionAdmission::new(&Arc::new(control), "")
}

#[test]
fn unauthenticated_headers_count_against_memory_at_decompressed_size() {
    let admission = untrusted_admission();
    let mut frame_counter = FrameCounter::new(None);
    frame_counter.count_frames(&[0; PREFACE_BYTES], &admission).expect("the preface is accepted");

    let headers_frame = encode_frame(HEADERS, 4, 2_000);
    let bytes_per_frame = mainstay_types::limits::UNTRUSTED_HEADERS_FACTOR * 2_000;
    let max_frames = admission.client().budget().max_untrusted_bytes() / bytes_per_frame;
    let is_readable = || {
        admission.poll_read_capacity(&mut Context::from_waker(std::task::Waker::noop())).is_ready()
    };

    let mut frame_count = 0;
    while is_readable() {
        frame_counter.count_frames(&headers_frame, &admission).expect("the frame is accepted");
        frame_count += 1;
        assert!(frame_count <= max_frames, "the connection exceeded the untrusted account");
    }
    assert!(frame_count > max_frames / 2);
}

#[test]
fn flood_guard_yields_after_frame_limit_for_any_frame_type() {
    // Type 3 is RST_STREAM, and 0xbb is unassigned.
    for frame in [
        encode_frame(HEADERS, 4, 40),
        encode_frame(PING, 0, 8),
        encode_frame(3, 0, 4),
        encode_frame(0xbb, 0, 0),
    ] {
        let admission = Rc::new(untrusted_admission());
        admission.mark_trusted();
        let input = [vec![0; PREFACE_BYTES], frame.repeat(3 * FRAMES_PER_POLL_MAX)].concat();
        let poll_start = PollStartSignal::default();
        let mut guard = FloodGuard::http2(&input[..], admission, poll_start.clone(), None);
        let mut try_read_frames = |frame_count: usize| {
            let mut buffer = vec![0; frame_count * frame.len()];
            let mut cx = Context::from_waker(Waker::noop());
            Pin::new(&mut guard).poll_read(&mut cx, &mut ReadBuf::new(&mut buffer)).is_ready()
        };

        assert!(try_read_frames(FRAMES_PER_POLL_MAX / 2));
        assert!(try_read_frames(FRAMES_PER_POLL_MAX));
        assert!(!try_read_frames(1));
        assert!(!try_read_frames(1), "reads stay pending for the rest of the poll");

        poll_start.begin();
        assert!(try_read_frames(1));
    }
}

#[test]
fn client_that_reads_nothing_cannot_queue_unlimited_resets() {
    let admission = Rc::new(untrusted_admission());
    admission.mark_trusted();
    let frame = encode_frame(DATA, 1, 0);
    let input =
        [vec![0; PREFACE_BYTES], frame.repeat(3 * UNDELIVERED_FRAMES_MAX as usize)].concat();
    let (mut client, output) = tokio::io::duplex(1);
    let poll_start = PollStartSignal::default();
    let socket = tokio::io::join(&input[..], output);
    let mut guard = FloodGuard::http2(socket, Rc::clone(&admission), poll_start.clone(), None);

    let try_read = |reader: &mut (dyn AsyncRead + Unpin)| {
        poll_start.begin();
        let mut buffer = vec![0; PREFACE_BYTES + UNDELIVERED_FRAMES_MAX as usize * frame.len()];
        let mut cx = Context::from_waker(Waker::noop());
        Pin::new(reader).poll_read(&mut cx, &mut ReadBuf::new(&mut buffer)).is_ready()
    };
    let mut cx = Context::from_waker(Waker::noop());
    while Pin::new(&mut guard).poll_write(&mut cx, &[0]).is_ready() {}
    assert!(try_read(&mut guard));
    assert!(!try_read(&mut guard));

    crate::MessageReservation::for_responses(&admission).record_received_bytes(0);
    assert!(!try_read(&mut guard), "responses that a proxy receives make no difference");

    crate::MessageReservation::new(&admission).record_received_bytes(0);
    assert!(try_read(&mut guard), "frames that a call has read do not count");
    assert!(!try_read(&mut guard));

    assert!(try_read(&mut client));
    assert!(Pin::new(&mut guard).poll_write(&mut cx, &[0]).is_ready());
    assert!(try_read(&mut guard));
}
