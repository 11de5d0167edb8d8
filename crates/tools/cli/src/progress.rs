//! Progress bars and spinners. They are drawn on standard error, and only if it is a terminal.

use std::borrow::Cow;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressFinish, ProgressStyle};

/// Creates a progress bar that counts bytes. Dropping it clears the line.
pub fn new_bytes_bar(
    message: &'static str,
    total_bytes: u64,
    draw_target: ProgressDrawTarget,
) -> ProgressBar {
    let template = "{msg} {wide_bar} {decimal_bytes:>9} of {decimal_total_bytes} ({percent}%)";
    apply_template(ProgressBar::with_draw_target(Some(total_bytes), draw_target), template)
        .with_message(message)
}

/// Creates a progress bar whose position is a percentage. Dropping it clears the line.
pub fn new_percent_bar() -> ProgressBar {
    apply_template(ProgressBar::new(100), "{wide_bar} {percent:>3}%")
}

/// Starts a spinner for an operation of unknown duration. Dropping it clears the line.
pub fn start_spinner(message: impl Into<Cow<'static, str>>) -> ProgressBar {
    let spinner = apply_template(ProgressBar::new_spinner(), "{spinner} {msg} ({elapsed})")
        .with_message(message);
    spinner.enable_steady_tick(Duration::from_millis(200));
    spinner
}

fn apply_template(bar: ProgressBar, template: &'static str) -> ProgressBar {
    let style = ProgressStyle::with_template(template).expect("the template is valid");
    bar.with_style(style).with_finish(ProgressFinish::AndClear)
}
