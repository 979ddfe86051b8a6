//! Plain-text tables, for the commands and the benchmark reports.

/// Formats a table with a header row. Numeric columns are right-aligned.
pub fn table(header: &[&str], rows: &[Vec<String>]) -> String {
    let columns = header.len();
    let width = |column: usize| {
        rows.iter()
            .filter_map(|row| row.get(column))
            .map(|cell| cell.chars().count())
            .chain([header[column].chars().count()])
            .max()
            .unwrap_or(0)
    };
    let widths: Vec<usize> = (0..columns).map(width).collect();
    let right_aligned: Vec<bool> = (0..columns)
        .map(|c| rows.iter().all(|row| row.get(c).is_none_or(|t| is_numeric(t))))
        .collect();
    let mut text = String::new();
    let mut push = |cells: &[String]| {
        let mut line = String::new();
        for (column, cell) in cells.iter().enumerate().take(columns) {
            let (width, gap) = (widths[column], if column == 0 { "" } else { "  " });
            line.push_str(gap);
            if right_aligned[column] {
                line.push_str(&format!("{cell:>width$}"));
            } else {
                line.push_str(&format!("{cell:<width$}"));
            }
        }
        text.push_str(line.trim_end());
        text.push('\n');
    };
    push(&header.iter().map(|&cell| cell.to_owned()).collect::<Vec<_>>());
    push(&widths.iter().map(|&width| "-".repeat(width)).collect::<Vec<_>>());
    for row in rows {
        push(row);
    }
    text.pop();
    text
}

fn is_numeric(text: &str) -> bool {
    text.is_empty() || text == "-" || text.starts_with(|c: char| c.is_ascii_digit())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn right_aligns_numeric_columns() {
        let rows = vec![vec!["put".into(), "1,000".into()], vec!["get".into(), "7".into()]];
        let want = "op   per second\n---  ----------\nput       1,000\nget           7";
        assert_eq!(table(&["op", "per second"], &rows), want);
    }
}
