//! Standard streams that another process has made non-blocking.

use std::io::{self, Read, Write};
use std::os::fd::AsFd;

use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::retry_on_intr;

/// A stream that waits until it is ready, as Go's files do. The mode `O_NONBLOCK` is shared by all
/// processes with the stream, and `ssh` or Node.js set it. Without the wait, output would be cut off.
pub struct Blocking<S>(pub S);

impl<S: AsFd> Blocking<S> {
    fn when_ready<T>(
        &mut self,
        event: PollFlags,
        mut call: impl FnMut(&mut S) -> io::Result<T>,
    ) -> io::Result<T> {
        loop {
            match call(&mut self.0) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    retry_on_intr(|| poll(&mut [PollFd::new(&self.0, event)], None))?;
                }
                result => return result,
            }
        }
    }
}

impl<S: AsFd + Read> Read for Blocking<S> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.when_ready(PollFlags::IN, |stream| stream.read(buffer))
    }
}

impl<S: AsFd + io::BufRead> io::BufRead for Blocking<S> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        // At the end of a terminal's input, a second call would wait for more.
        if self.when_ready(PollFlags::IN, |stream| stream.fill_buf().map(<[u8]>::is_empty))? {
            return Ok(&[]);
        }
        self.0.fill_buf()
    }

    fn consume(&mut self, bytes: usize) {
        self.0.consume(bytes);
    }
}

impl<S: AsFd + Write> Write for Blocking<S> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.when_ready(PollFlags::OUT, |stream| stream.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.when_ready(PollFlags::OUT, Write::flush)
    }
}
