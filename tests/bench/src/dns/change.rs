//! Times a health report until a name, or a VIP, on the same node follows it.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::ensure;
use lab::Host;

use super::probe::{Backend, Client, Way, on_own_thread};
use crate::{Effort, figure::Figure};

pub(super) fn run(host: &Host, effort: Effort) -> anyhow::Result<Vec<Figure>> {
    let (mut backend, client) = (Backend::start(host, "web")?, Client::of(host)?);
    on_own_thread(|| {
        client.enter()?;
        let mut figures = Vec::new();
        for way in Way::BOTH {
            let (mut withdrawn, mut added) = (Vec::new(), Vec::new());
            for _ in 0..5 * effort.rounds {
                withdrawn.push(delay(&mut backend, way, false)?);
                added.push(delay(&mut backend, way, true)?);
            }
            figures.push(Figure::own("dns", way.metric(), "ms", &added));
            figures.push(Figure::own(
                "dns",
                format!("{}_withdrawn", way.metric()),
                "ms",
                &withdrawn,
            ));
        }
        Ok(figures)
    })
}

/// Milliseconds from the start of the request, so they include netd's write to its disk.
fn delay(backend: &mut Backend, way: Way, healthy: bool) -> anyhow::Result<f64> {
    sleep(Duration::from_millis(30));
    let start = Instant::now();
    backend.report(healthy)?;
    while backend.is_reached(way)? != Some(healthy) {
        ensure!(
            start.elapsed().as_secs() < 10,
            "healthy = {healthy} had no effect in 10 s"
        );
        sleep(Duration::from_micros(100));
    }
    Ok(start.elapsed().as_secs_f64() * 1e3)
}
