//! Random numbers from the kernel.

use mainstay_env::Rng;
use rustix::io::Errno;
use rustix::rand::{GetRandomFlags, getrandom};

/// Number of values that one call of `getrandom` returns. The kernel does not interrupt requests of
/// up to 256 bytes (`getrandom(2)`).
const FETCH: usize = 32;

/// Random numbers of the kernel (`getrandom`), 32 at a time.
#[derive(Debug, Default)]
pub struct OsRng {
    waiting: Vec<u64>,
}

impl OsRng {
    /// Makes a generator without buffered numbers.
    pub fn new() -> OsRng {
        OsRng::default()
    }

    fn fetch(&mut self) {
        let mut bytes = [0_u8; FETCH * 8];
        let mut filled = 0;
        while filled < bytes.len() {
            match getrandom(&mut bytes[filled..], GetRandomFlags::empty()) {
                Ok(count) => filled += count,
                Err(Errno::INTR) => {}
                // Every supported kernel has this call. Without random numbers, ids could collide,
                // so the process must stop.
                Err(error) => panic!("the kernel gives no random numbers: {error}"),
            }
        }
        let numbers = bytes.chunks_exact(8);
        self.waiting.extend(numbers.map(|chunk| {
            u64::from_le_bytes(chunk.try_into().expect("chunks_exact gives eight bytes"))
        }));
    }
}

impl Rng for OsRng {
    fn next_u64(&mut self) -> u64 {
        loop {
            if let Some(number) = self.waiting.pop() {
                return number;
            }
            self.fetch();
        }
    }
}
