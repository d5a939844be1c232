//! Turns a reading of `netctl top` into table rows, for both the full screen and the plain output.

use clap::ValueEnum;

use crate::ui::overview::{Backend, Overview, Rates, Service};

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub(super) enum Order {
    #[default]
    Connections,
    Bytes,
    Retransmissions,
    Drops,
    Name,
}

impl Order {
    /// Returns the following order, wrapping around after the last.
    pub(super) fn next(self) -> Order {
        let mut later = Order::value_variants().iter().skip_while(|order| **order != self);
        later.nth(1).copied().unwrap_or_default()
    }

    fn sort_key(self, rates: &Rates) -> f64 {
        let [connections, bytes_in, bytes_out, retransmissions, drops] = figures(rates);
        match self {
            Order::Connections => connections,
            Order::Bytes => bytes_in + bytes_out,
            Order::Retransmissions => retransmissions,
            Order::Drops => drops,
            // The sort is stable, so the services keep the overview's order.
            Order::Name => 0.0,
        }
    }
}

/// Headings of [`figures`].
pub(super) const FIGURES: [&str; 5] = ["CONN/s", "IN-B/s", "OUT-B/s", "RETR/s", "DROP/s"];

pub(super) fn figures(rates: &Rates) -> [f64; 5] {
    // An empty `sum` is -0.0, which prints its sign.
    let drops = rates.drops.values().fold(0.0, |sum, rate| sum + rate);
    [
        rates.connections,
        rates.bytes_in,
        rates.bytes_out,
        rates.retransmissions,
        drops,
    ]
}

/// A service's total, one of its backends, or the drops that belong to no service.
pub(super) struct Row<'a> {
    pub(super) service: Option<&'a Service>,
    pub(super) backend: Option<&'a Backend>,
    /// Host name of the backend's node.
    pub(super) node: Option<&'a str>,
    pub(super) rates: &'a Rates,
}

impl Row<'_> {
    /// The reasons of drops, largest first, then the problem.
    pub(super) fn note(&self) -> String {
        let mut drops: Vec<_> = self.rates.drops.iter().collect();
        drops.sort_by(|a, b| b.1.total_cmp(a.1));
        let drops = drops
            .iter()
            .map(|(reason, rate)| format!("{reason} {}/s", format_compact(**rate)));
        let problem = match self.backend {
            Some(backend) => backend.why.clone(),
            None => self.service.and_then(|service| service.problem.clone()),
        };
        drops.chain(problem).collect::<Vec<_>>().join("; ")
    }
}

/// Lists each service, followed by its backends. Drops without a service come last, unless `order` is by
/// drops.
pub(super) fn build_rows(overview: &Overview, order: Order) -> Vec<Row<'_>> {
    let total = |service, rates| Row {
        service,
        backend: None,
        node: None,
        rates,
    };
    let mut services: Vec<&Service> = overview.services.iter().collect();
    services.sort_by(|a, b| order.sort_key(&b.rates).total_cmp(&order.sort_key(&a.rates)));

    let mut rows = Vec::new();
    for service in services {
        rows.push(total(Some(service), &service.rates));
        for backend in &service.backends {
            let node = overview.nodes.iter().find(|node| node.id == backend.node);
            rows.push(Row {
                service: Some(service),
                backend: Some(backend),
                node: node.map(|node| node.name.as_str()),
                rates: &backend.rates,
            });
        }
    }

    if !overview.unattributed.drops.is_empty() {
        let index = if order == Order::Drops { 0 } else { rows.len() };
        rows.insert(index, total(None, &overview.unattributed));
    }
    rows
}

/// Reasons why the rows may be old or incomplete.
pub(super) fn caveats(overview: &Overview) -> Vec<String> {
    let mut caveats = Vec::new();
    if overview.agreeing.is_none() {
        caveats.push("no leader answers, so services may be out of date".to_owned());
    }
    caveats.extend(overview.gaps.iter().cloned());
    caveats
}

/// Keeps a task's message from breaking a line or steering the terminal.
pub(super) fn printable(text: &str) -> String {
    netd_util::escape::line(&text.replace(char::is_control, " ")).into_owned()
}

/// Formats a rate in at most four characters, such as `9.9k` or `120M`.
pub(super) fn format_compact(mut rate: f64) -> String {
    for prefix in ["", "k", "M", "G", "T"] {
        // The bounds are those from which rounding would add a digit.
        if rate < 999.5 {
            let decimals = usize::from(rate > 0.0 && rate < 9.95);
            return format!("{rate:.decimals$}{prefix}");
        }
        rate /= 1000.0;
    }
    format!("{rate:.0}P")
}

#[cfg(test)]
mod tests {
    #[test]
    fn rounding_never_widens_a_figure() {
        let figures = [0.0, 0.5, 9.96, 999.4, 999.6, 12_345.0, 2.5e9];
        assert_eq!(
            figures.map(super::format_compact),
            ["0", "0.5", "10", "999", "1.0k", "12k", "2.5G"]
        );
    }
}
