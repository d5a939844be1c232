//! Prints results in the format that `-o` selects: tables and sentences for people, JSON and bare names for
//! scripts.
//!
//! A command builds a [`Table`] or a sentence, and hands it to [`Output`]. Results go to standard output;
//! notes, warnings and progress go to standard error.
//!
//! Almost any text may quote a task, a label or another host. So [`stdout`] and [`stderr`] escape control characters,
//! and commands print through them. They cannot tell a foreign line break from netctl's own: pass foreign text
//! through [`paint`], a [`Cell`] or [`escape::line`] first.

mod closed_pipe;
mod column_widths;

use std::{
    io::{self, IsTerminal, Write},
    str::FromStr,
};

use clap::ValueEnum;
pub(crate) use closed_pipe::while_stdout_is_read;
use console::Term;
use model::{ApiError, Code, NodeId};
use netd_util::escape;
use serde::Serialize;

use crate::bad_argument::BadArgument;

// The parameters of netctl's colour sequences (SGR of ECMA-48).
const RED: &str = "31";
const GREEN: &str = "32";
const YELLOW: &str = "33";
const RESET: &str = "0";

/// Output format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub(crate) enum Format {
    /// A table.
    #[default]
    Table,
    /// A table with more columns.
    Wide,
    /// netd's response as JSON.
    Json,
    /// Names only.
    Name,
}

/// How this invocation prints its results.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Output {
    pub(crate) format: Format,
    pub(crate) color: bool,
    /// Terminal width that tables must fit; `None` means unlimited.
    pub(crate) width: Option<usize>,
}

impl Output {
    pub(crate) fn new(format: Format) -> Self {
        // https://no-color.org: any value but the empty one.
        let no_color = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
        let terminal = io::stdout().is_terminal();
        let size = if terminal { Term::stdout().size_checked() } else { None };
        Output {
            format,
            color: terminal && !no_color,
            width: size
                .map(|(_, columns)| usize::from(columns))
                .filter(|columns| *columns > 0),
        }
    }

    /// Prints the rows that match all `filters`.
    pub(crate) fn print_table(&self, table: &Table, filters: &[Filter]) -> Result<(), ApiError> {
        stdout(&table.render(*self, filters)?)
    }

    /// Prints a command's result as a sentence, a name or JSON, depending on the format.
    pub(crate) fn print_result(&self, sentence: &str, name: &str, answer: &impl Serialize) -> Result<(), ApiError> {
        match self.format {
            Format::Json => self.json(answer),
            Format::Name => stdout(&format!("{name}\n")),
            Format::Table | Format::Wide => stdout(&format!("{}\n", sentence.trim_end())),
        }
    }

    /// Prints an object as JSON, or only its name with `-o name`.
    pub(crate) fn print_object(&self, name: &str, answer: &impl Serialize) -> Result<(), ApiError> {
        match self.format {
            Format::Name => stdout(&format!("{name}\n")),
            _ => self.json(answer),
        }
    }

    fn json(&self, answer: &impl Serialize) -> Result<(), ApiError> {
        stdout(&json(answer)?)
    }
}

fn json(answer: &impl Serialize) -> Result<String, ApiError> {
    let mut text = serde_json::to_string_pretty(answer)
        .map_err(|e| ApiError::new(Code::Internal, format!("the answer cannot be written as JSON: {e}"), ""))?;
    text.push('\n');
    Ok(text)
}

/// Serialises a value as a single line of JSON, for commands that stream.
pub(crate) fn json_line(answer: &impl Serialize) -> Result<String, ApiError> {
    let text = serde_json::to_string(answer);
    text.map(|t| t + "\n")
        .map_err(|e| ApiError::new(Code::Internal, format!("the answer cannot be written as JSON: {e}"), ""))
}

/// Writes to standard output, with control characters escaped. A reader that went away (`netctl ... | head`) is no
/// error.
pub(crate) fn stdout(text: &str) -> Result<(), ApiError> {
    let is_own_color = |code: &str| [GREEN, YELLOW, RED, RESET].contains(&code) && io::stdout().is_terminal();
    stdout_unescaped(&escape::lines_with_colors(text, is_own_color))
}

/// Writes the user's own data, such as a stack file. A pipe or a file gets it unchanged, and a terminal escaped.
pub(crate) fn stdout_data(text: &str) -> Result<(), ApiError> {
    if io::stdout().is_terminal() {
        stdout(text)
    } else {
        stdout_unescaped(text)
    }
}

/// Writes text with sequences for the terminal. The caller must have escaped all foreign text in it.
pub(crate) fn stdout_unescaped(text: &str) -> Result<(), ApiError> {
    let mut out = io::stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Err(e) if e.kind() != io::ErrorKind::BrokenPipe => Err(ApiError::new(
            Code::Internal,
            format!("cannot write to standard output: {e}"),
            "df -h",
        )),
        _ => Ok(()),
    }
}

/// Writes to standard error, with control characters escaped. Ignores failures.
pub(crate) fn stderr(text: &str) {
    let _ = io::stderr().lock().write_all(escape::lines(text).as_bytes());
}

/// What a text means to the user, which decides its colour.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum Tone {
    #[default]
    Plain,
    Good,
    /// In progress, or not in use.
    Warn,
    Bad,
}

/// Formats a count with its noun: `1 task`, `2 tasks`.
pub(crate) fn counted(n: u64, what: &str) -> String {
    format!("{n} {what}{}", if n == 1 { "" } else { "s" })
}

/// Puts text on one line, and wraps it in the colour of its tone.
pub(crate) fn paint(text: &str, tone: Tone, color: bool) -> String {
    let text = escape::line(text);
    let code = match tone {
        Tone::Good => GREEN,
        Tone::Warn => YELLOW,
        Tone::Bad => RED,
        Tone::Plain => return text.into_owned(),
    };
    if color {
        format!("\x1b[{code}m{text}\x1b[{RESET}m")
    } else {
        text.into_owned()
    }
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Cell {
    text: String,
    tone: Tone,
}

impl Cell {
    pub(crate) fn toned(text: impl ToString, tone: Tone) -> Self {
        Cell {
            text: column_widths::one_line(&text.to_string()).into_owned(),
            tone,
        }
    }
}

/// Builds an uncoloured cell. An empty one shows a dash, so that scripts can split columns on whitespace.
pub(crate) fn cell(text: impl ToString) -> Cell {
    Cell::toned(text, Tone::Plain)
}

/// A cell for an optional value.
pub(crate) fn optional_cell<T: ToString>(value: Option<T>) -> Cell {
    cell(value.map(|value| value.to_string()).unwrap_or_default())
}

/// A table column. Its heading in lower case is its key for `--filter`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Column {
    heading: &'static str,
    wide: bool,
    optional: bool,
}

/// A column that is always shown.
pub(crate) const fn column(heading: &'static str) -> Column {
    Column {
        heading,
        wide: false,
        optional: false,
    }
}

/// A column of `-o wide`.
pub(crate) const fn wide(heading: &'static str) -> Column {
    Column {
        heading,
        wide: true,
        optional: false,
    }
}

/// A column that is shown only if a row has a value for it.
pub(crate) const fn optional(heading: &'static str) -> Column {
    Column {
        optional: true,
        ..column(heading)
    }
}

#[derive(Debug)]
struct Row {
    name: String,
    cells: Vec<Cell>,
    /// The object as compact JSON. A `Value` would take ten times the memory.
    json: String,
}

#[derive(Debug)]
pub(crate) struct Table {
    columns: &'static [Column],
    rows: Vec<Row>,
}

impl Table {
    pub(crate) fn new(columns: &'static [Column]) -> Self {
        Table {
            columns,
            rows: Vec::new(),
        }
    }

    /// Adds a row with a cell for each column; `object` is what `-o json` prints.
    pub(crate) fn row(&mut self, name: impl ToString, cells: Vec<Cell>, object: &impl Serialize) {
        debug_assert_eq!(cells.len(), self.columns.len());
        self.rows.push(Row {
            name: name.to_string(),
            cells,
            json: serde_json::to_string(object).unwrap_or_default(),
        });
    }

    /// Adds a row to a table that is never printed as JSON or names. That saves serialising an object.
    pub(crate) fn text_row(&mut self, cells: Vec<Cell>) {
        self.row("", cells, &());
    }

    /// Formats the rows that match all `filters`. Fails if a filter names an unknown column.
    pub(crate) fn render(&self, out: Output, filters: &[Filter]) -> Result<String, ApiError> {
        let wanted: Vec<(usize, &str)> = filters
            .iter()
            .map(|filter| self.position(filter).map(|index| (index, filter.value.as_str())))
            .collect::<Result<_, _>>()?;
        let rows: Vec<&Row> = self
            .rows
            .iter()
            .filter(|row| {
                wanted
                    .iter()
                    .all(|(index, value)| matches_filter(row.cells.get(*index), value))
            })
            .collect();

        match out.format {
            Format::Json => {
                let objects = rows
                    .iter()
                    .map(|row| serde_json::Value::from_str(&row.json).unwrap_or_default());
                json(&Vec::from_iter(objects))
            }
            Format::Name => Ok(rows.iter().map(|row| format!("{}\n", row.name)).collect()),
            Format::Table => Ok(self.render_text(&rows, out)),
            Format::Wide => Ok(self.render_text(&rows, Output { width: None, ..out })),
        }
    }

    fn position(&self, filter: &Filter) -> Result<usize, ApiError> {
        let index = self
            .columns
            .iter()
            .position(|column| column.heading.eq_ignore_ascii_case(&filter.key));
        index.ok_or_else(|| {
            let keys: Vec<String> = self
                .columns
                .iter()
                .map(|column| column.heading.to_lowercase())
                .collect();
            ApiError::new(
                Code::Invalid,
                format!("there is no column {:?} to filter by", filter.key),
                format!("--filter with one of: {}", keys.join(", ")),
            )
        })
    }

    /// Aligns the headings and `rows` in columns that fit `out.width`.
    fn render_text(&self, rows: &[&Row], out: Output) -> String {
        let is_wide = out.format == Format::Wide;
        let mut visible = Vec::new();
        let mut heading_widths = Vec::new();
        let mut widths = Vec::new();
        for (index, column) in self.columns.iter().enumerate() {
            let cells = rows.iter().filter_map(|row| row.cells.get(index));
            let widest_cell = cells.map(|cell| cell.text.chars().count()).max().unwrap_or(0);
            if (column.wide && !is_wide) || (column.optional && widest_cell == 0) {
                continue;
            }

            let heading_width = column.heading.chars().count();
            visible.push(index);
            heading_widths.push(heading_width);
            widths.push(widest_cell.max(heading_width));
        }
        if let Some(room) = out.width {
            column_widths::narrow(&mut widths, &heading_widths, room);
        }

        let headings = visible.iter().map(|index| (self.columns[*index].heading, Tone::Plain));
        let mut text = render_line(headings.collect(), &widths, out.color);
        for row in rows {
            let cells = visible.iter().filter_map(|index| row.cells.get(*index));
            let cells = cells.map(|cell| (cell.text.as_str(), cell.tone));
            text.push_str(&render_line(cells.collect(), &widths, out.color));
        }
        text
    }
}

fn render_line(cells: Vec<(&str, Tone)>, widths: &[usize], color: bool) -> String {
    let mut line = String::new();
    // A cell's padding is written with the next cell, so that no line ends in blanks.
    let mut padding = 0;
    for ((text, tone), width) in cells.into_iter().zip(widths) {
        let (text, tone) = if text.is_empty() {
            ("-", Tone::Plain)
        } else {
            (text, tone)
        };
        let text = column_widths::truncate_cell(text, *width);
        line.extend(std::iter::repeat_n(' ', padding));
        line.push_str(&paint(&text, tone, color));
        padding = width.saturating_sub(text.chars().count()) + column_widths::GAP;
    }
    line.push('\n');
    line
}

/// The value of one `--filter COLUMN=VALUE`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Filter {
    key: String,
    value: String,
}

impl FromStr for Filter {
    type Err = BadArgument;
    fn from_str(s: &str) -> Result<Self, BadArgument> {
        match s.split_once('=') {
            Some((key, value)) if !key.is_empty() => Ok(Filter {
                key: key.to_owned(),
                value: value.to_owned(),
            }),
            _ => Err(BadArgument::with_advice(
                s,
                "is not COLUMN=VALUE",
                "use --filter health=ready",
            )),
        }
    }
}

/// Whether a cell equals `value`, or is a list that contains it. `n2` also matches the node `@2`, for scripts.
fn matches_filter(cell: Option<&Cell>, value: &str) -> bool {
    let id = NodeId::from_str(value).map(|id| id.to_string());
    contains_value(cell, value) || id.is_ok_and(|id| contains_value(cell, &id))
}

fn contains_value(cell: Option<&Cell>, value: &str) -> bool {
    // `node ls` appends an asterisk to the local node's id, as in `@1*`. The filter `id=@1` must match that row.
    let text = cell.map(|cell| cell.text.trim_end_matches('*')).unwrap_or_default();
    text.eq_ignore_ascii_case(value)
        || text
            .split([',', ' '])
            .any(|part| !part.is_empty() && part.eq_ignore_ascii_case(value))
}

#[cfg(test)]
mod tests {
    use super::*;

    const COLUMNS: &[Column] = &[column("NAME"), column("PORTS"), wide("VERSION")];

    fn table() -> Table {
        let mut t = Table::new(COLUMNS);
        t.row("web", vec![cell("web"), cell("80/tcp, 53/udp"), cell("1")], &"web");
        t.row("a-long-name", vec![cell("a-long-name"), cell(""), cell("2")], &"a");
        t
    }

    fn out(format: Format) -> Output {
        Output {
            format,
            color: false,
            width: None,
        }
    }

    #[test]
    fn formats() {
        let t = table();
        assert_eq!(
            t.render(out(Format::Table), &[]).unwrap(),
            "NAME         PORTS\nweb          80/tcp, 53/udp\na-long-name  -\n"
        );
        assert!(t.render(out(Format::Wide), &[]).unwrap().contains("VERSION"));
        assert_eq!(t.render(out(Format::Name), &[]).unwrap(), "web\na-long-name\n");
        assert_eq!(t.render(out(Format::Json), &[]).unwrap(), "[\n  \"web\",\n  \"a\"\n]\n");
    }

    #[test]
    fn filters_pick_rows_and_unknown_keys_are_usage_errors() {
        let t = table();
        let names = |f: &str| t.render(out(Format::Name), &[f.parse().unwrap()]);
        assert_eq!(names("name=WEB").unwrap(), "web\n");
        assert_eq!(names("ports=53/udp").unwrap(), "web\n");
        assert_eq!(names("version=2").unwrap(), "a-long-name\n");
        assert_eq!(names("name=x").unwrap(), "");
        let e = names("colour=red").unwrap_err();
        assert_eq!((e.code, e.code.exit()), (Code::Invalid, 2));
        assert!(e.hint.contains("name, ports, version"));
        assert!("health".parse::<Filter>().is_err());
        let mine = cell("@2*");
        assert!(
            matches_filter(Some(&mine), "@2")
                && matches_filter(Some(&mine), "n2")
                && !matches_filter(Some(&mine), "n1")
        );
    }

    #[test]
    fn on_a_terminal_a_table_is_no_wider_than_that() {
        let mut t = table();
        let services: Vec<String> = (0..278).map(|n| format!("shop-{n}")).collect();
        t.row("app", vec![cell("app"), cell(services.join(",")), cell("3")], &"app");
        let on = |format| Output {
            width: Some(40),
            ..out(format)
        };
        let text = t.render(on(Format::Table), &[]).unwrap();
        assert_eq!(text.lines().last(), Some("app          shop-0,shop-1,shop-2 +275"));
        assert!(text.lines().all(|l| l.len() <= 40), "{text}");
        for format in [Format::Wide, Format::Json] {
            let whole = t.render(out(format), &[]).unwrap();
            assert_eq!(t.render(on(format), &[]).unwrap(), whole);
        }
        assert!(t.render(on(Format::Wide), &[]).unwrap().contains("shop-277"));
        assert!(
            t.render(out(Format::Table), &[]).unwrap().contains("shop-277"),
            "to a pipe: all"
        );
    }

    #[test]
    fn what_is_not_there_has_no_colour() {
        let mut t = Table::new(COLUMNS);
        t.row("web", vec![cell("web"), Cell::toned("", Tone::Bad), cell("1")], &"web");
        let color = Output {
            color: true,
            ..out(Format::Table)
        };
        assert_eq!(t.render(color, &[]).unwrap(), "NAME  PORTS\nweb   -\n");
    }

    #[test]
    fn colours_only_where_asked_for() {
        assert_eq!(paint("x", Tone::Bad, false), "x");
        assert_eq!(paint("x", Tone::Bad, true), "\x1b[31mx\x1b[0m");
        assert_eq!(paint("x", Tone::Plain, true), "x");
        assert_eq!(paint("\x1b[0m\nx", Tone::Bad, true), "\x1b[31m\\u001b[0m\\nx\x1b[0m");
    }
}
