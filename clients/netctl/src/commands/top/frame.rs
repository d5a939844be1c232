//! Lays out one frame of `netctl top`: a summary, a warning, the table and a footer of keys. It does no
//! I/O.

use console::Style;
use model::api::{NodeHealth, TerminalSize};

use super::{
    keys::Key,
    rows::{FIGURES, Order, Row, build_rows, caveats, figures, format_compact, printable},
};
use crate::{
    output::counted,
    ui::overview::{BackendState, Overview},
};

/// Readings in the column TREND.
const TREND_READINGS: usize = 12;
/// Narrower terminals leave out the trend.
const MIN_WIDTH_FOR_TREND: usize = 110;
const BARS: [char; 7] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇'];

/// The styled pieces of one line.
type Line = Vec<(String, Style)>;

/// The state of the display that the user controls with keys.
pub(super) struct View {
    order: Order,
    /// Whether each service is followed by rows for its backends.
    backends: bool,
    color: bool,
    /// Index of the first visible row.
    top: usize,
    /// Rows that fitted into the last frame.
    page_rows: usize,
}

impl View {
    pub(super) fn new(order: Order, color: bool) -> View {
        View {
            order,
            backends: true,
            color,
            top: 0,
            page_rows: 0,
        }
    }

    pub(super) fn press(&mut self, key: Key) {
        match key {
            Key::Sort => {
                self.order = self.order.next();
                self.top = 0;
            }
            Key::Backends => {
                self.backends = !self.backends;
                self.top = 0;
            }
            Key::Lines(count) => self.top = self.top.saturating_add_signed(count),
            Key::Pages(count) => self.top = self.top.saturating_add_signed(count * self.page_rows.cast_signed()),
            Key::Quit | Key::Suspend | Key::Pause => {}
        }
    }

    /// Returns one line for each row of the terminal. A `banner` says that the overview is old.
    pub(super) fn render(&mut self, overview: &Overview, banner: Option<&str>, size: TerminalSize) -> Vec<String> {
        let height = usize::from(size.rows);
        let width = usize::from(size.columns);
        let mut rows = build_rows(overview, self.order);
        rows.retain(|row| self.backends || row.backend.is_none());
        let widths = Widths::of(&rows, width);
        let mut lines = vec![
            summary_line(overview),
            warning_line(overview, banner),
            widths.heading(width),
        ];

        // One line is reserved for the footer.
        self.page_rows = height.saturating_sub(lines.len() + 1);
        self.top = self.top.min(rows.len().saturating_sub(self.page_rows));
        let visible = rows.iter().skip(self.top).take(self.page_rows);
        lines.extend(visible.map(|row| widths.line(row, overview.measured)));

        lines.resize(height.saturating_sub(1), Line::new());
        lines.push(self.footer(rows.len()));
        lines.into_iter().map(|line| self.paint(line, width)).collect()
    }

    fn footer(&self, rows: usize) -> Line {
        let sort = format!("sort: {:?}", self.order).to_lowercase();
        let scroll = format!("{}-{} of {rows}", self.top + 1, self.top + self.page_rows);
        let mut keys = vec![("q", "quit"), ("s", &sort), ("b", "backends"), ("p", "pause")];
        if rows > self.page_rows {
            keys.push(("↑↓", &scroll));
        }

        let mut line = Line::new();
        for (key, effect) in keys {
            line.push((key.to_owned(), Style::new().bold()));
            line.push((format!(" {effect}   "), Style::new().dim()));
        }
        line
    }

    /// Applies the styles, and truncates the line to `room` characters.
    fn paint(&self, line: Line, mut room: usize) -> String {
        let mut painted = String::new();
        for (text, style) in line {
            let text = truncate(&printable(&text), room);
            room -= text.chars().count();
            painted += &style.force_styling(self.color).apply_to(text).to_string();
        }
        painted
    }
}

fn summary_line(overview: &Overview) -> Line {
    let nodes = &overview.nodes;
    let services = counted(overview.services.len() as u64, "service");
    let ready = nodes.iter().filter(|node| node.health == NodeHealth::Ready).count();
    let health = if ready == nodes.len() {
        Style::new().green()
    } else {
        Style::new().red()
    };

    let [connections, bytes_in, bytes_out, _, drops] = figures(&overview.rates).map(format_compact);
    let totals = format!("  {connections} conn/s  in {bytes_in}B/s  out {bytes_out}B/s  {drops} drops/s");
    let mut line = vec![
        (format!("{ready}/{} nodes ready", nodes.len()), health),
        (format!("  {services}"), Style::new()),
    ];
    if overview.measured {
        line.push((totals, Style::new().bold()));
    }
    line
}

fn warning_line(overview: &Overview, banner: Option<&str>) -> Line {
    let style = Style::new().yellow();
    match (banner, caveats(overview).as_slice()) {
        (Some(banner), _) => vec![(banner.to_owned(), style.reverse())],
        (None, []) if overview.sampling > 1 => {
            let text = format!("bytes are estimated from 1 packet in {}", overview.sampling);
            vec![(text, Style::new().dim())]
        }
        (None, []) => Line::new(),
        (None, [only]) => vec![(only.clone(), style)],
        (None, all @ [first, ..]) => vec![(format!("(1 of {}) {first}", all.len()), style)],
    }
}

/// Widths of the columns that depend on the names and the terminal.
struct Widths {
    name: usize,
    /// The column UP/NODE: a service's ready tasks, or a backend's node.
    place: usize,
    trend: usize,
}

impl Widths {
    fn of(rows: &[Row], width: usize) -> Widths {
        let widest = |text: fn(&Row) -> String| rows.iter().map(|row| text(row).chars().count()).max().unwrap_or(0);
        Widths {
            name: widest(name_text).min(width / 4).max("(no service)".len()),
            place: widest(place_text).min(width / 7).max("UP/NODE".len()),
            trend: if width >= MIN_WIDTH_FOR_TREND {
                TREND_READINGS + 2
            } else {
                0
            },
        }
    }

    fn heading(&self, width: usize) -> Line {
        let figures = FIGURES.map(|head| format!("{head:>8}")).concat();
        let name = pad_or_truncate("SERVICE", self.name);
        let place = pad_or_truncate("UP/NODE", self.place);
        let trend = pad_or_truncate("  TREND", self.trend);
        vec![(
            pad_or_truncate(&format!("{name} {place}{figures}{trend}  NOTE"), width),
            Style::new().reverse(),
        )]
    }

    /// Lays out a row. Until the rates are `measured`, dashes stand in for them.
    fn line(&self, row: &Row, measured: bool) -> Line {
        // Only the row with a service's total is bold, and has a trend.
        let total = if row.backend.is_none() { row.service } else { None };
        let base = if total.is_some() {
            Style::new().bold()
        } else {
            Style::new()
        };
        let mut line = vec![
            (pad_or_truncate(&name_text(row), self.name) + " ", base.clone()),
            (pad_or_truncate(&place_text(row), self.place), Style::new()),
        ];

        line.extend(figures(row.rates).map(|rate| {
            let text = if measured { format_compact(rate) } else { "-".to_owned() };
            (
                format!("{text:>8}"),
                if rate > 0.0 { base.clone() } else { Style::new().dim() },
            )
        }));

        let bars = total.map(|service| sparkline(&service.history)).unwrap_or_default();
        line.push((
            pad_or_truncate(&format!("  {bars:>TREND_READINGS$}"), self.trend),
            Style::new().cyan(),
        ));

        let failed = !row.rates.drops.is_empty() || row.backend.is_some_and(|b| b.state == BackendState::Failed);
        line.push((
            format!("  {}", row.note()),
            if failed {
                Style::new().red()
            } else {
                Style::new().yellow()
            },
        ));
        line
    }
}

fn name_text(row: &Row) -> String {
    match (row.service, row.backend) {
        (_, Some(backend)) => format!("  {}", backend.name),
        (Some(service), None) => service.name.to_string(),
        (None, None) => "(no service)".to_owned(),
    }
}

fn place_text(row: &Row) -> String {
    match (row.service, row.backend) {
        (Some(service), None) => format!("{}/{}", service.ready, service.wanted),
        _ => row.node.unwrap_or_default().to_owned(),
    }
}

/// Draws the latest readings as bars, scaled to their peak.
fn sparkline(history: &[f32]) -> String {
    let recent = &history[history.len().saturating_sub(TREND_READINGS)..];
    let peak = recent.iter().copied().fold(0.0, f32::max);
    let bar = |rate: &f32| {
        if *rate > 0.0 {
            BARS[(rate / peak * (BARS.len() - 1) as f32).round() as usize]
        } else {
            ' '
        }
    };
    recent.iter().map(bar).collect()
}

fn pad_or_truncate(text: &str, width: usize) -> String {
    format!("{:width$}", truncate(text, width))
}

fn truncate(text: &str, width: usize) -> String {
    if text.trim_end().chars().count() > width && width > 0 {
        text.chars().take(width - 1).chain(['…']).collect()
    } else {
        text.chars().take(width).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frame_fits_any_terminal_and_has_no_foreign_control_codes() {
        let mut overview = Overview::default();
        overview.unattributed.drops.insert("a\x1b[2J\nb".to_owned(), 1.0);
        for (rows, columns) in [(1, 1), (3, 20), (5, 61), (24, 80), (50, 200)] {
            let mut view = View::new(Order::Drops, false);
            view.press(Key::Lines(isize::MAX));
            let lines = view.render(&overview, None, TerminalSize { rows, columns });
            assert_eq!(lines.len(), usize::from(rows));
            for line in lines {
                assert!(
                    line.chars().count() <= usize::from(columns) && !line.contains(char::is_control),
                    "{line:?}"
                );
            }
        }
    }
}
