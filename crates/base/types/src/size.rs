//! Formats byte sizes the way etcd's tools do.

/// Formats a size with SI units: `20 kB`, `2.1 GB`. Scaled values below 10 get one decimal place.
pub fn format_bytes(bytes: u64) -> String {
    const UNITS: [&str; 7] = ["B", "kB", "MB", "GB", "TB", "PB", "EB"];
    if bytes < 10 {
        return format!("{bytes} B");
    }

    let exponent = bytes.ilog10() as usize / 3;
    let exact_value = bytes as f64 / 1000f64.powi(exponent as i32);
    let value = (exact_value * 10.0 + 0.5).floor() / 10.0;
    let unit = UNITS[exponent.min(6)];
    if value < 10.0 { format!("{value:.1} {unit}") } else { format!("{value:.0} {unit}") }
}

#[cfg(test)]
mod tests {
    use super::format_bytes;

    #[test]
    fn format_bytes_matches_etcdctl() {
        for (bytes, expected) in [
            (0, "0 B"),
            (20480, "20 kB"),
            (2_147_483_648, "2.1 GB"),
            (999, "999 B"),
            (1500, "1.5 kB"),
        ] {
            assert_eq!(format_bytes(bytes), expected);
        }
    }
}
