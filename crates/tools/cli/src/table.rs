//! Tables in the style of etcdctl 3.7: box-drawing borders, centered headers, right-aligned cells.

/// Formats a table, without a trailing newline.
///
/// # Panics
/// Panics if a row has fewer cells than `headers`.
pub fn format_table(headers: &[&str], rows: &[Vec<String>]) -> String {
    let measure_column = |column: usize| {
        let cell_widths = rows.iter().map(|row| row[column].chars().count());
        cell_widths.chain([headers[column].chars().count()]).max().unwrap_or(0)
    };
    let widths: Vec<usize> = (0..headers.len()).map(measure_column).collect();
    let format_border = |left: char, middle: char, right: char| {
        let segments: Vec<String> = widths.iter().map(|width| "─".repeat(width + 2)).collect();
        format!("{left}{}{right}", segments.join(&middle.to_string()))
    };

    let mut lines = vec![format_border('┌', '┬', '┐')];
    let header_cells = headers.iter().zip(&widths).map(|(cell, width)| format!(" {cell:^width$} "));
    lines.push(format!("│{}│", header_cells.collect::<Vec<_>>().join("│")));
    lines.push(format_border('├', '┼', '┤'));

    for row in rows {
        let cells = row.iter().zip(&widths).map(|(cell, width)| format!(" {cell:>width$} "));
        lines.push(format!("│{}│", cells.collect::<Vec<_>>().join("│")));
    }

    lines.push(format_border('└', '┴', '┘'));
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::format_table;

    #[test]
    fn table_centers_headers_and_right_aligns_cells() {
        let output = format_table(&["ID", "NAME"], &[vec!["8e9e05c5".into(), "a".into()]]);
        let expected_output = "┌──────────┬──────┐\n│    ID    │ NAME │\n├──────────┼──────┤\n│ 8e9e05c5 │    a │\n└──────────┴──────┘";
        assert_eq!(output, expected_output);
    }
}
