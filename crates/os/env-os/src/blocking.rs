//! Blocking I/O on standard streams that another process has made non-blocking.

use std::io::{self, Read, Write};
use std::os::fd::AsFd;

use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::retry_on_intr;

/// Wraps a stream to wait for readiness instead of returning `WouldBlock`, as Go's files do.
///
/// `O_NONBLOCK` is shared by all processes that have the stream open, and `ssh` and Node.js set it.
/// Without waiting, output would be truncated.
pub struct BlockingStream<S>(pub S);

impl<S: AsFd> BlockingStream<S> {
    fn retry_until_ready<T>(
        &mut self,
        event: PollFlags,
        mut operation: impl FnMut(&mut S) -> io::Result<T>,
    ) -> io::Result<T> {
        loop {
            match operation(&mut self.0) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    retry_on_intr(|| poll(&mut [PollFd::new(&self.0, event)], None))?;
                }
                result => return result,
            }
        }
    }
}

impl<S: AsFd + Read> Read for BlockingStream<S> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.retry_until_ready(PollFlags::IN, |stream| stream.read(buffer))
    }
}

impl<S: AsFd + io::BufRead> io::BufRead for BlockingStream<S> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        // Return early at EOF, because on a terminal a second `fill_buf` would wait for more input.
        let is_eof = self
            .retry_until_ready(PollFlags::IN, |stream| stream.fill_buf().map(<[u8]>::is_empty))?;
        if is_eof {
            return Ok(&[]);
        }
        self.0.fill_buf()
    }

    fn consume(&mut self, bytes: usize) {
        self.0.consume(bytes);
    }
}

impl<S: AsFd + Write> Write for BlockingStream<S> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.retry_until_ready(PollFlags::OUT, |stream| stream.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.retry_until_ready(PollFlags::OUT, Write::flush)
    }
}
