//! Aligns rows of text in columns, and cuts lines to the width of a terminal.

use unicode_width::{UnicodeWidthChar as _, UnicodeWidthStr as _};

/// The title of a column and the alignment of its cells.
#[derive(Clone, Copy, Debug)]
pub(super) enum Column {
    Left(&'static str),
    Right(&'static str),
}

/// Returns a line of titles followed by one line for each row. Columns whose cells are all empty are omitted.
pub(super) fn align<const N: usize>(columns: [Column; N], rows: &[[String; N]]) -> Vec<String> {
    let titles = columns.map(|(Column::Left(title) | Column::Right(title))| title.to_owned());
    let widths: [usize; N] = std::array::from_fn(|at| rows.iter().map(|row| row[at].width()).max().unwrap_or(0));
    let line = |row: &[String; N]| {
        let cells = (0..N).filter(|at| widths[*at] > 0).map(|at| {
            let padding = " ".repeat(widths[at].max(titles[at].len()) - row[at].width());
            match columns[at] {
                Column::Left(_) if at == N - 1 => row[at].clone(),
                Column::Left(_) => format!("{}{padding}", row[at]),
                Column::Right(_) => format!("{padding}{}", row[at]),
            }
        });
        cells.collect::<Vec<_>>().join("  ").trim_end_matches(' ').to_owned()
    };
    [&titles].into_iter().chain(rows).map(line).collect()
}

/// Returns `text` if it fits into `width` terminal cells, and otherwise its beginning followed by an ellipsis.
pub(super) fn fit(text: &str, width: usize) -> String {
    if text.width() <= width {
        return text.to_owned();
    }
    let mut used = 0;
    let kept = text.chars().take_while(|letter| {
        used += letter.width().unwrap_or(0);
        used < width
    });
    kept.chain((width > 0).then_some('…')).collect()
}

/// Joins `parts` with `separator`, and starts a new line wherever the next part would exceed `width`.
pub(super) fn wrap<'p>(parts: impl IntoIterator<Item = &'p str>, separator: &str, width: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for part in parts {
        match lines.last_mut() {
            Some(line) if line.width() + separator.width() + part.width() <= width => line.extend([separator, part]),
            _ => lines.push(part.to_owned()),
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_aligned_and_empty_columns_are_omitted() {
        let columns = [Column::Right("n"), Column::Left("db"), Column::Left("name"), Column::Left("key")];
        let rows = [["1", "", "日本語", "a"], ["100", "", "b", ""]].map(|row| row.map(str::to_owned));
        assert_eq!(align(columns, &rows), ["  n  name    key", "  1  日本語  a", "100  b"]);
    }

    #[test]
    fn wide_characters_count_as_two_cells() {
        assert_eq!([6, 5, 4, 1, 0].map(|width| fit("日本語", width)), ["日本語", "日本…", "日…", "…", ""]);
        assert_eq!(wrap(["日本", "a", "b"], " ", 6), ["日本 a", "b"]);
    }
}
