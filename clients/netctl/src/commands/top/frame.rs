//! Lays out one frame of the full screen.

use console::Style;
use model::api::{NodeHealth, TerminalSize};
use netd_ui::overview::{BackendState, Overview};

use super::{
    keys::Key,
    rows::{FIGURES, Order, Row, caveats, figures, printable, rows, short},
};
use crate::output::counted;

/// Readings in the column TREND.
const TREND: usize = 12;
/// Narrower terminals leave out the trend.
const WIDE: usize = 110;
const BARS: [char; 7] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇'];

type Line = Vec<(String, Style)>;

/// The user's choices.
pub(super) struct View {
    order: Order,
    backends: bool,
    color: bool,
    /// Index of the first visible row.
    top: usize,
    /// Rows that fitted into the last frame.
    page: usize,
}

impl View {
    pub(super) fn new(order: Order, color: bool) -> View {
        View {
            order,
            backends: true,
            color,
            top: 0,
            page: 0,
        }
    }

    pub(super) fn press(&mut self, key: Key) {
        match key {
            Key::Sort => (self.order, self.top) = (self.order.next(), 0),
            Key::Backends => (self.backends, self.top) = (!self.backends, 0),
            Key::Lines(n) => self.top = self.top.saturating_add_signed(n),
            Key::Pages(n) => self.top = self.top.saturating_add_signed(n * self.page.cast_signed()),
            Key::Quit | Key::Suspend | Key::Pause => {}
        }
    }

    /// Returns one line for each row of the terminal. A `banner` says that the overview is old.
    pub(super) fn render(&mut self, overview: &Overview, banner: Option<&str>, size: TerminalSize) -> Vec<String> {
        let (height, width) = (usize::from(size.rows), usize::from(size.columns));
        let mut rows = rows(overview, self.order);
        rows.retain(|row| self.backends || row.backend.is_none());
        let widths = Widths::of(&rows, width);
        let mut lines = vec![summary(overview), warning(overview, banner), widths.heading(width)];
        self.page = height.saturating_sub(lines.len() + 1);
        self.top = self.top.min(rows.len().saturating_sub(self.page));
        let visible = rows.iter().skip(self.top).take(self.page);
        lines.extend(visible.map(|row| widths.line(row, overview.measured)));
        lines.resize(height.saturating_sub(1), Line::new());
        lines.push(self.footer(rows.len()));
        lines.into_iter().map(|line| self.paint(line, width)).collect()
    }

    fn footer(&self, rows: usize) -> Line {
        let sort = format!("sort: {:?}", self.order).to_lowercase();
        let scroll = format!("{}-{} of {rows}", self.top + 1, self.top + self.page);
        let keys = [("q", "quit"), ("s", &sort), ("b", "backends"), ("p", "pause")];
        let keys = keys
            .into_iter()
            .chain((rows > self.page).then_some(("↑↓", scroll.as_str())));
        keys.flat_map(|(key, effect)| {
            [
                (key.to_owned(), Style::new().bold()),
                (format!(" {effect}   "), Style::new().dim()),
            ]
        })
        .collect()
    }

    fn paint(&self, line: Line, mut room: usize) -> String {
        let mut painted = String::new();
        for (text, style) in line {
            let text = cut(&printable(&text), room);
            room -= text.chars().count();
            painted += &style.force_styling(self.color).apply_to(text).to_string();
        }
        painted
    }
}

fn summary(overview: &Overview) -> Line {
    let (nodes, services) = (&overview.nodes, counted(overview.services.len() as u64, "service"));
    let ready = nodes.iter().filter(|node| node.health == NodeHealth::Ready).count();
    let health = if ready == nodes.len() {
        Style::new().green()
    } else {
        Style::new().red()
    };
    let [connections, bytes_in, bytes_out, _, drops] = figures(&overview.rates).map(short);
    let totals = format!("  {connections} conn/s  in {bytes_in}B/s  out {bytes_out}B/s  {drops} drops/s");
    let mut line = vec![
        (format!("{ready}/{} nodes ready", nodes.len()), health),
        (format!("  {services}"), Style::new()),
    ];
    line.extend(overview.measured.then(|| (totals, Style::new().bold())));
    line
}

fn warning(overview: &Overview, banner: Option<&str>) -> Line {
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
    place: usize,
    trend: usize,
}

impl Widths {
    fn of(rows: &[Row], width: usize) -> Widths {
        let widest = |text: fn(&Row) -> String| rows.iter().map(|row| text(row).chars().count()).max().unwrap_or(0);
        Widths {
            name: widest(name).min(width / 4).max("(no service)".len()),
            place: widest(place).min(width / 7).max("UP/NODE".len()),
            trend: if width >= WIDE { TREND + 2 } else { 0 },
        }
    }

    fn heading(&self, width: usize) -> Line {
        let figures = FIGURES.map(|head| format!("{head:>8}")).concat();
        let (name, place, trend) = (
            fit("SERVICE", self.name),
            fit("UP/NODE", self.place),
            fit("  TREND", self.trend),
        );
        vec![(
            fit(&format!("{name} {place}{figures}{trend}  NOTE"), width),
            Style::new().reverse(),
        )]
    }

    fn line(&self, row: &Row, measured: bool) -> Line {
        let total = row.service.filter(|_| row.backend.is_none());
        let base = if total.is_some() {
            Style::new().bold()
        } else {
            Style::new()
        };
        let mut line = vec![
            (fit(&name(row), self.name) + " ", base.clone()),
            (fit(&place(row), self.place), Style::new()),
        ];
        line.extend(figures(row.rates).map(|n| {
            let text = if measured { short(n) } else { "-".to_owned() };
            (
                format!("{text:>8}"),
                if n > 0.0 { base.clone() } else { Style::new().dim() },
            )
        }));
        let bars = total.map(|service| trend(&service.history)).unwrap_or_default();
        line.push((fit(&format!("  {bars:>TREND$}"), self.trend), Style::new().cyan()));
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

fn name(row: &Row) -> String {
    match (row.service, row.backend) {
        (_, Some(backend)) => format!("  {}", backend.name),
        (Some(service), None) => service.name.to_string(),
        (None, None) => "(no service)".to_owned(),
    }
}

fn place(row: &Row) -> String {
    match (row.service, row.backend) {
        (Some(service), None) => format!("{}/{}", service.ready, service.wanted),
        _ => row.node.unwrap_or_default().to_owned(),
    }
}

fn trend(history: &[f32]) -> String {
    let recent = &history[history.len().saturating_sub(TREND)..];
    let peak = recent.iter().copied().fold(0.0, f32::max);
    let bar = |n: &f32| match *n > 0.0 {
        true => BARS[(n / peak * (BARS.len() - 1) as f32).round() as usize],
        false => ' ',
    };
    recent.iter().map(bar).collect()
}

fn fit(text: &str, width: usize) -> String {
    format!("{:width$}", cut(text, width))
}

fn cut(text: &str, width: usize) -> String {
    match text.trim_end().chars().count() > width && width > 0 {
        true => text.chars().take(width - 1).chain(['…']).collect(),
        false => text.chars().take(width).collect(),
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
