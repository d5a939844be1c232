//! Writes tables and text in Markdown.

use std::fmt;

/// A table with `COLUMNS` columns, whose cells are Markdown.
pub struct Table<const COLUMNS: usize>(String);

impl<const COLUMNS: usize> Table<COLUMNS> {
    pub fn new(headings: [&str; COLUMNS]) -> Self {
        Table(format!("| {} |\n|{}\n", headings.join(" | "), "---|".repeat(COLUMNS)))
    }

    /// Appends a row. A row is one line, so line breaks in a cell become spaces.
    pub fn add_row(&mut self, cells: [&str; COLUMNS]) {
        let cells = cells.map(|cell| Vec::from_iter(cell.split_whitespace()).join(" ").replace('|', "\\|"));
        self.0 += &format!("| {} |\n", cells.join(" | "));
    }
}

impl<const COLUMNS: usize> fmt::Display for Table<COLUMNS> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Formats each item as code, with commas between the items.
pub fn code(items: impl IntoIterator<Item = impl fmt::Display>) -> String {
    Vec::from_iter(items.into_iter().map(|item| format!("`{item}`"))).join(", ")
}

/// Escapes the characters of plain text that Markdown would take for emphasis or HTML. Code in backticks stays.
pub fn escape(text: &str) -> String {
    let mut escaped = String::new();
    let mut in_code = false;
    for character in text.chars() {
        match character {
            '`' => in_code = !in_code,
            '*' | '<' if !in_code => escaped.push('\\'),
            _ => {}
        }
        escaped.push(character);
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cell_cannot_break_its_row() {
        let mut table = Table::new(["flag", "meaning"]);
        table.add_row([&code(["<a|b>"]), &escape("db*\nor `<x>` <y>")]);
        assert_eq!(
            table.to_string(),
            "| flag | meaning |\n|---|---|\n| `<a\\|b>` | db\\* or `<x>` \\<y> |\n"
        );
    }
}
