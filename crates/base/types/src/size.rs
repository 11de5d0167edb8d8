//! Sizes in the format of etcd's programs.

/// Formats bytes in powers of 1000, with one digit after the point below 10.
pub fn format_bytes(bytes: u64) -> String {
    const UNITS: [&str; 7] = ["B", "kB", "MB", "GB", "TB", "PB", "EB"];
    if bytes < 10 {
        return format!("{bytes} B");
    }
    let exponent = bytes.ilog10() as usize / 3;
    let value = (bytes as f64 / 1000f64.powi(exponent as i32) * 10.0 + 0.5).floor() / 10.0;
    let unit = UNITS[exponent.min(6)];
    if value < 10.0 { format!("{value:.1} {unit}") } else { format!("{value:.0} {unit}") }
}

#[cfg(test)]
mod tests {
    use super::format_bytes;

    #[test]
    fn sizes_are_humanized_as_etcdctl_does() {
        for (bytes, shown) in [
            (0, "0 B"),
            (20480, "20 kB"),
            (2_147_483_648, "2.1 GB"),
            (999, "999 B"),
            (1500, "1.5 kB"),
        ] {
            assert_eq!(format_bytes(bytes), shown);
        }
    }
}
