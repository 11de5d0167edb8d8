//! Random numbers from the kernel.

use mainstay_env::Rng;
use rustix::io::Errno;
use rustix::rand::{GetRandomFlags, getrandom};

/// Number of values that one call of `getrandom` returns. The kernel does not interrupt requests of
/// up to 256 bytes (`getrandom(2)`).
const BATCH_LEN: usize = 32;

/// A generator that fetches random numbers from the kernel (`getrandom`), 32 at a time.
#[derive(Debug, Default)]
pub struct OsRng {
    buffer: Vec<u64>,
}

impl OsRng {
    /// Creates a generator, which fills its buffer on first use.
    pub fn new() -> OsRng {
        OsRng::default()
    }

    fn refill(&mut self) {
        let mut bytes = [0_u8; BATCH_LEN * 8];
        let mut filled_len = 0;
        while filled_len < bytes.len() {
            match getrandom(&mut bytes[filled_len..], GetRandomFlags::empty()) {
                Ok(count) => filled_len += count,
                Err(Errno::INTR) => {}
                // Every supported kernel has this call. Without random numbers, ids could collide,
                // so the process must stop.
                Err(error) => panic!("the kernel gives no random numbers: {error}"),
            }
        }

        let (chunks, _) = bytes.as_chunks();
        self.buffer.extend(chunks.iter().copied().map(u64::from_le_bytes));
    }
}

impl Rng for OsRng {
    fn next_u64(&mut self) -> u64 {
        loop {
            if let Some(number) = self.buffer.pop() {
                return number;
            }
            self.refill();
        }
    }
}
