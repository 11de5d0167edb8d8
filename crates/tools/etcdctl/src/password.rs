//! Reads passwords from a terminal without echo, or from a pipe.

use std::io::{BufRead, Write as _};
use std::os::fd::AsFd;

use mainstay_env_os::BlockingStream;
use mainstay_user_files::text;
use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcsetattr};

use crate::error::EtcdctlError;
use crate::output::print_error;

/// Keeps terminal echo disabled until it is dropped.
struct NoEchoGuard<'a, F: AsFd> {
    terminal: &'a F,
    original_settings: Termios,
}

impl<'a, F: AsFd> NoEchoGuard<'a, F> {
    /// Disables echo. Returns `None` if the file descriptor is not a terminal.
    fn new(terminal: &'a F) -> Option<Self> {
        let original_settings = tcgetattr(terminal).ok()?;

        let mut no_echo_settings = original_settings.clone();
        no_echo_settings.local_modes &= !LocalModes::ECHO;
        no_echo_settings.local_modes |= LocalModes::ECHONL;
        // Like upstream, read the password even if echo cannot be disabled.
        let _ = tcsetattr(terminal, OptionalActions::Now, &no_echo_settings);

        Some(NoEchoGuard { terminal, original_settings })
    }
}

impl<F: AsFd> Drop for NoEchoGuard<'_, F> {
    fn drop(&mut self) {
        // If the terminal has been closed, there is nothing to restore.
        let _ = tcsetattr(self.terminal, OptionalActions::Now, &self.original_settings);
    }
}

/// Prints `prompt` and reads a password from standard input, without echo if it is a terminal.
///
/// # Errors
/// Fails on an I/O error, or if standard input is at its end.
pub(crate) fn read_password(prompt: &str) -> std::io::Result<String> {
    let stdin = std::io::stdin();
    let mut stdout = std::io::stdout();
    stdout.write_all(prompt.as_bytes())?;
    stdout.flush()?;

    let echo_guard = NoEchoGuard::new(&stdin);
    let read_result = read_line(&mut stdin.lock());
    drop(echo_guard);

    read_result?.ok_or_else(|| std::io::Error::other("EOF"))
}

/// Reads a line without a byte order mark or a line ending. Returns `None` at the end of `input`.
fn read_line(input: &mut impl BufRead) -> std::io::Result<Option<String>> {
    let mut bytes = Vec::new();
    input.read_until(b'\n', &mut bytes)?;
    Ok(text::decode(&bytes)?.lines().next().map(str::to_owned))
}

/// Prompts for a new password and its confirmation.
pub(crate) fn read_new_password(user: &str) -> Result<String, EtcdctlError> {
    let prompt_for_password = |prompt: &str| {
        read_password(prompt)
            .map_err(|error| EtcdctlError::bad_args(format!("failed to ask password: {error}")))
    };

    let password = prompt_for_password(&format!("Password of {user}: "))?;
    if password.is_empty() {
        return Err(EtcdctlError::bad_args("empty password"));
    }

    let confirmation =
        prompt_for_password(&format!("Type password of {user} again for confirmation: "))?;
    if password != confirmation {
        return Err(EtcdctlError::bad_args("given passwords are different"));
    }
    Ok(password)
}

/// Reads the first word of standard input, which is the password with `--interactive=false`.
pub(crate) fn read_first_word() -> Result<String, EtcdctlError> {
    let line = read_line(&mut BlockingStream(std::io::stdin().lock()))
        .map_err(|error| EtcdctlError::bad_args(format!("cannot read the password: {error}")))?
        .unwrap_or_default();

    let mut words = line.split_ascii_whitespace();
    let password = words.next().unwrap_or_default();
    if words.next().is_some() {
        print_error("Warning: the password is only the first word of the line");
    }
    Ok(password.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn password_has_no_byte_order_mark_or_line_ending() {
        for saved in ["secret", "secret\n", "secret\r\nnext\r\n", "\u{feff}secret\r\n"] {
            assert_eq!(read_line(&mut saved.as_bytes()).unwrap().unwrap(), "secret");
        }
        assert!(read_line(&mut &b"s\0e\0\n\0"[..]).is_err());
    }
}
