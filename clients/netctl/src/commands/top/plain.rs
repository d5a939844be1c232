//! Lines for a pipe: figures without prefixes, and a dash for each empty column.

use model::{ApiError, Code};
use netd_ui::overview::Overview;
use netd_util::clock::unix_ms;
use serde_json::json;

use super::{
    readings::Readings,
    rows::{FIGURES, Order, Row, caveats, figures, printable, rows},
};
use crate::{
    Run,
    output::{self, Format},
    timestamps,
};

/// With a `count`, a failed reading is an error. Without one, it is a note, so that netd may restart.
pub(super) async fn run(mut readings: Readings, order: Order, count: Option<u64>, format: Format) -> Run {
    let (mut printed, mut noted) = (0, Vec::new());
    while count != Some(printed) {
        let reading = readings.later.recv().await.ok_or_else(super::readings::lost)?;
        let overview = match reading.and_then(with_counters) {
            Ok(overview) => overview,
            Err(e) if e.retryable && count.is_none() => {
                note(vec![e.message], &mut noted);
                continue;
            }
            Err(e) => return Err(e),
        };
        note(caveats(&overview), &mut noted);
        if !overview.measured {
            continue;
        }
        let text = render(&overview, order, format, printed == 0);
        if !output::stdout_while_read(&text)? {
            break;
        }
        printed += 1;
    }
    Ok(())
}

fn with_counters(overview: Overview) -> Result<Overview, ApiError> {
    match overview.gaps.first() {
        Some(why) if !overview.measured => Err(ApiError::new(Code::Unavailable, why, "netctl status")),
        _ => Ok(overview),
    }
}

/// Prints the notes that the last reading did not have.
fn note(notes: Vec<String>, noted: &mut Vec<String>) {
    for note in notes.iter().filter(|note| !noted.contains(note)) {
        output::stderr(&format!("note: {}\n", printable(note)));
    }
    *noted = notes;
}

fn render(overview: &Overview, order: Order, format: Format, first: bool) -> String {
    let time = timestamps::rfc3339(unix_ms());
    let rows = rows(overview, order);
    let lines: Vec<String> = match format {
        Format::Json => vec![
            json!({
                "time": time,
                "gaps": overview.gaps,
                "rows": rows.iter().map(object).collect::<Vec<_>>(),
            })
            .to_string(),
        ],
        Format::Name => {
            let totals = rows.iter().filter(|row| row.backend.is_none());
            totals.filter_map(|row| Some(row.service?.name.to_string())).collect()
        }
        Format::Table | Format::Wide => {
            let heading = first.then(|| {
                columns(
                    ["TIME", "SERVICE", "BACKEND", "NODE"],
                    FIGURES.map(str::to_owned),
                    "NOTE",
                )
            });
            heading
                .into_iter()
                .chain(rows.iter().map(|row| line(&time, row)))
                .collect()
        }
    };
    lines.into_iter().map(|line| line + "\n").collect()
}

fn object(row: &Row) -> serde_json::Value {
    json!({
        "service": row.service.map(|service| &service.name),
        "backend": row.backend.map(|backend| &backend.name),
        "node": row.node,
        "why": row.backend.and_then(|backend| backend.why.as_ref()),
        "rates": row.rates,
    })
}

fn line(time: &str, row: &Row) -> String {
    let service = row.service.map_or("-", |service| service.name.as_str());
    let backend = row.backend.map_or("-", |backend| backend.name.as_str());
    let figures = figures(row.rates).map(|n| format!("{n:.1}"));
    columns([time, service, backend, row.node.unwrap_or("-")], figures, &row.note())
}

/// Widths are fixed, so that the lines of all readings align.
fn columns([time, service, backend, node]: [&str; 4], figures: [String; 5], note: &str) -> String {
    let figures = figures.map(|figure| format!("{figure:>10}")).join(" ");
    printable(format!("{time:24} {service:14} {backend:16} {node:10} {figures}  {note}").trim_end())
}
