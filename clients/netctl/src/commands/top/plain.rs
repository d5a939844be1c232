//! The output of `netctl top` for pipes and scripts: plain lines with unscaled figures, and a dash for each
//! empty column.

use model::{ApiError, Code};
use netd_util::clock::unix_ms;
use serde_json::json;

use super::{
    readings::Readings,
    rows::{FIGURES, Order, Row, build_rows, caveats, figures, printable},
};
use crate::{
    CommandResult,
    output::{self, Format},
    timestamps,
    ui::overview::Overview,
};

/// Prints `count` readings, or goes on for ever.
///
/// With a `count`, a failed reading is an error. Without one, it is a note, so that netd may restart.
pub(super) async fn run(mut readings: Readings, order: Order, count: Option<u64>, format: Format) -> CommandResult {
    let mut printed = 0;
    let mut previous_notes = Vec::new();
    while count != Some(printed) {
        let reading = readings
            .later
            .recv()
            .await
            .ok_or_else(super::readings::reader_lost_error)?;
        let overview = match reading.and_then(require_counters) {
            Ok(overview) => overview,
            Err(e) if e.retryable && count.is_none() => {
                print_new_notes(vec![e.message], &mut previous_notes);
                continue;
            }
            Err(e) => return Err(e),
        };

        print_new_notes(caveats(&overview), &mut previous_notes);
        if !overview.measured {
            continue;
        }

        let text = render(&overview, order, format, printed == 0);
        output::stdout(&text)?;
        printed += 1;
    }
    Ok(())
}

/// Fails if the reading has no rates because counters could not be read.
fn require_counters(overview: Overview) -> Result<Overview, ApiError> {
    match overview.gaps.first() {
        Some(why) if !overview.measured => Err(ApiError::new(Code::Unavailable, why, "netctl status")),
        _ => Ok(overview),
    }
}

/// Prints the notes that the last reading did not have.
fn print_new_notes(notes: Vec<String>, previous_notes: &mut Vec<String>) {
    for note in notes.iter().filter(|note| !previous_notes.contains(note)) {
        output::stderr(&format!("note: {}\n", printable(note)));
    }
    *previous_notes = notes;
}

fn render(overview: &Overview, order: Order, format: Format, with_heading: bool) -> String {
    let time = timestamps::rfc3339(unix_ms());
    let rows = build_rows(overview, order);
    let lines: Vec<String> = match format {
        Format::Json => vec![
            json!({
                "time": time,
                "gaps": overview.gaps,
                "rows": rows.iter().map(row_json).collect::<Vec<_>>(),
            })
            .to_string(),
        ],
        Format::Name => {
            let totals = rows.iter().filter(|row| row.backend.is_none());
            totals.filter_map(|row| Some(row.service?.name.to_string())).collect()
        }
        Format::Table | Format::Wide => {
            let mut lines = Vec::new();
            if with_heading {
                lines.push(align_columns(
                    ["TIME", "SERVICE", "BACKEND", "NODE"],
                    FIGURES.map(str::to_owned),
                    "NOTE",
                ));
            }
            lines.extend(rows.iter().map(|row| format_row(&time, row)));
            lines
        }
    };
    lines.into_iter().map(|line| line + "\n").collect()
}

fn row_json(row: &Row) -> serde_json::Value {
    json!({
        "service": row.service.map(|service| &service.name),
        "backend": row.backend.map(|backend| &backend.name),
        "node": row.node,
        "why": row.backend.and_then(|backend| backend.why.as_ref()),
        "rates": row.rates,
    })
}

fn format_row(time: &str, row: &Row) -> String {
    let service = row.service.map_or("-", |service| service.name.as_str());
    let backend = row.backend.map_or("-", |backend| backend.name.as_str());
    let figures = figures(row.rates).map(|n| format!("{n:.1}"));
    align_columns([time, service, backend, row.node.unwrap_or("-")], figures, &row.note())
}

/// Pads the columns to fixed widths, so that the lines of all readings align.
fn align_columns([time, service, backend, node]: [&str; 4], figures: [String; 5], note: &str) -> String {
    let figures = figures.map(|figure| format!("{figure:>10}")).join(" ");
    printable(format!("{time:24} {service:14} {backend:16} {node:10} {figures}  {note}").trim_end())
}
