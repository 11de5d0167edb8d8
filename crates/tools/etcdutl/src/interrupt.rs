//! Removes temporary files when a signal ends the program. They have the plain db.

use std::path::{Path, PathBuf};
use std::sync::Once;

use parking_lot::Mutex;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

static PATHS: Mutex<Vec<PathBuf>> = Mutex::new(Vec::new());

/// Removes this file or directory at SIGINT, SIGTERM or SIGHUP, if it still exists.
pub(crate) fn remove_at_signal(path: &Path) {
    static LISTENER: Once = Once::new();
    PATHS.lock().push(path.to_owned());
    LISTENER.call_once(|| {
        // `nohup` and jobs in the background ignore some of them, and must go on.
        let signals = [SIGHUP, SIGINT, SIGTERM].into_iter().filter(|it| !is_ignored(*it));
        let Ok(mut signals) = Signals::new(signals) else { return };
        std::thread::spawn(move || {
            let Some(signal) = signals.forever().next() else { return };
            for path in PATHS.lock().iter() {
                let _ = std::fs::remove_file(path).or_else(|_| std::fs::remove_dir_all(path));
            }
            let _ = signal_hook::low_level::emulate_default_handler(signal);
            // The first process of a container survives the signal.
            std::process::exit(128 + signal);
        });
    });
}

fn is_ignored(signal: i32) -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    mask.is_some_and(|mask| mask >> (signal - 1) & 1 == 1)
}
