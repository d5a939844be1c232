//! Measures a real worker in the large cluster.

use std::net::IpAddr;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use lab::{Host, Lab};
use xtask::ui;

use super::backends::Backends;
use super::crowd::{self, Crowd, PATIENCE};
use crate::figure::Figure;
use crate::process::cpu_seconds;
use crate::{Effort, mib};

const CHANGES_PER_SECOND: u32 = 100;
/// Endpoints whose changes are timed.
const SAMPLES: usize = 25;
const ATTACH_ATTEMPTS: u32 = 8;

struct Worker<'a> {
    host: &'a Host,
    datapath: &'a str,
    crowd: Crowd,
    endpoints: Vec<IpAddr>,
    /// The kernel's memory before the start.
    slab: u64,
    figures: Vec<Figure>,
}

pub(super) fn measure(
    lab: &Lab,
    host: &Host,
    datapath: &str,
    token: &str,
    effort: Effort,
) -> anyhow::Result<Vec<Figure>> {
    crowd::add_route(lab, host)?;
    host.use_data_path(datapath)?;
    let mut crowd = Crowd::connect(lab, host)?;
    let endpoints = addresses(&mut crowd, "all")?;
    let mut worker = Worker {
        host,
        datapath,
        crowd,
        endpoints,
        slab: proc_bytes("meminfo", "SUnreclaim:")?,
        figures: Vec::new(),
    };
    let mut backends = ui::during(&format!("a worker on {datapath} joins"), || {
        worker.join(lab.host("n1")?, token)
    })?;
    ui::during("single changes", || worker.single_changes(&mut backends))?;
    ui::during("100 changes a second", || worker.churn(effort))?;
    worker.memory("")?;
    ui::during("netd is killed and started", || worker.restart(&mut backends))?;
    ui::during("status", || worker.time_status().and_then(|()| worker.problems()))?;
    host.kill_netd()?;
    Ok(worker.figures)
}

fn addresses(crowd: &mut Crowd, which: &str) -> anyhow::Result<Vec<IpAddr>> {
    let line = crowd.ask(&format!("addresses {which}"))?;
    Ok(line.split(' ').map(str::parse).collect::<Result<_, _>>()?)
}

impl Worker<'_> {
    fn note(&mut self, metric: &str, unit: &str, values: &[f64]) {
        let figure = Figure::own("scale", format!("{}_{metric}", self.datapath), unit, values);
        eprintln!("    {}: {} {unit}", figure.metric, figure.value);
        self.figures.push(figure);
    }

    fn cpu(&self) -> anyhow::Result<f64> {
        cpu_seconds(self.host.netd_pid()?)
    }

    /// From an empty disk to a kernel with all endpoints.
    fn join(&mut self, manager: &Host, token: &str) -> anyhow::Result<Backends> {
        let began = Instant::now();
        self.host.start_netd()?;
        self.host.join(manager, token)?.ok()?;
        self.crowd.wait_for_all_rows(self.host)?;
        lab::eventually("the first pass", PATIENCE, || {
            Backends::read(self.host, self.datapath).map(|_| true)
        })?;
        let published = addresses(&mut self.crowd, "published")?;
        let held = self.wait_for_backends(&published)?.active_count();
        self.note("without_task_start_s", "s", &[began.elapsed().as_secs_f64()]);
        self.note("without_task_in_kernel", "endpoints", &[held as f64]);
        self.memory("without_task_")?;
        self.attach()?;
        let backends = self.wait_for_all_backends()?;
        self.note("cold_start_s", "s", &[began.elapsed().as_secs_f64()]);
        self.note("cold_start_cpu_s", "CPU s", &[self.cpu()?]);
        self.note("endpoints_in_kernel", "endpoints", &[self.endpoints.len() as f64]);
        Ok(backends)
    }

    /// Gives the node an endpoint, so that it needs all backends. Repeats the request, as netd-run does.
    fn attach(&mut self) -> anyhow::Result<()> {
        let line = format!(
            "endpoint add local --netns {} --network wide",
            self.host.make_netns("local")?
        );
        let (began, mut failures) = (Instant::now(), 0);
        while let Err(e) = self.host.netctl(&line)?.ok() {
            eprintln!("    {e:#}");
            failures += 1;
            ensure!(failures < ATTACH_ATTEMPTS, "{} gets no endpoint", self.host.name());
        }
        self.note("first_endpoint_s", "s", &[began.elapsed().as_secs_f64()]);
        self.note("first_endpoint_failures", "requests", &[failures.into()]);
        Ok(())
    }

    fn wait_for_all_backends(&mut self) -> anyhow::Result<Backends> {
        self.wait_for_backends(&self.endpoints.clone())
    }

    fn wait_for_backends(&mut self, wanted: &[IpAddr]) -> anyhow::Result<Backends> {
        let began = Instant::now();
        loop {
            let reading = Instant::now();
            let backends = Backends::read(self.host, self.datapath)?;
            let missing = wanted.iter().filter(|address| !backends.was_active(address)).count();
            if missing == 0 {
                return Ok(backends);
            }
            eprintln!("    the kernel lacks {missing} endpoints");
            if began.elapsed() > PATIENCE / 3 {
                self.problems()?;
                anyhow::bail!("the kernel of {} lacks {missing} endpoints", self.host.name());
            }
            // Leaves netd most of the CPU.
            sleep(reading.elapsed().max(began.elapsed() / 8) * 2);
        }
    }

    /// The time from the command to the owner until the kernel has the change.
    fn change(&mut self, backends: &mut Backends, endpoint: usize, active: bool) -> anyhow::Result<Duration> {
        let (began, address) = (Instant::now(), self.endpoints[endpoint]);
        self.crowd
            .ask(&format!("{} {endpoint}", if active { "ready" } else { "drain" }))?;
        while backends.is_active(&address)? != active {
            ensure!(
                began.elapsed() < PATIENCE,
                "the change of {address} has not reached the kernel"
            );
            sleep(Duration::from_millis(1).max(began.elapsed() / 50));
        }
        Ok(began.elapsed())
    }

    fn single_changes(&mut self, backends: &mut Backends) -> anyhow::Result<()> {
        let mut times = Vec::new();
        for endpoint in (0..self.endpoints.len()).step_by(self.endpoints.len() / SAMPLES) {
            for active in [false, true] {
                sleep(Duration::from_millis(200));
                times.push(self.change(backends, endpoint, active)?.as_secs_f64() * 1000.0);
            }
        }
        self.note("change_ms", "ms", &times);
        // Each of these comes right after another, and so waits longest for the next update of the facts.
        let following = (1..=2 * SAMPLES).map(|n| Ok(self.change(backends, 0, n % 2 == 0)?.as_secs_f64() * 1000.0));
        let times = following.collect::<anyhow::Result<Vec<_>>>()?;
        self.note("change_after_another_ms", "ms", &times);
        Ok(())
    }

    fn churn(&mut self, effort: Effort) -> anyhow::Result<()> {
        let (began, before) = (Instant::now(), self.cpu()?);
        self.crowd
            .ask(&format!("churn {CHANGES_PER_SECOND} {}", effort.idle().as_secs()))?;
        let share = (self.cpu()? - before) / began.elapsed().as_secs_f64();
        self.note("churn_cpu_pct", "% of a core", &[share * 100.0]);
        // A worker that falls behind pays afterwards.
        self.wait_for_all_backends()?;
        let changes = f64::from(CHANGES_PER_SECOND) * effort.idle().as_secs_f64();
        self.note(
            "churn_change_cpu_ms",
            "CPU ms",
            &[(self.cpu()? - before) * 1000.0 / changes],
        );
        Ok(())
    }

    /// IPVS has no count of its own memory, so the growth of the kernel's stands for it.
    fn memory(&mut self, stage: &str) -> anyhow::Result<()> {
        let peak = mib(proc_bytes(&format!("{}/status", self.host.netd_pid()?), "VmHWM:")?);
        // IPVS loads its programs for the first endpoint.
        let has_maps = self.datapath == "ebpf" || stage.is_empty();
        let mut kernel = if has_maps {
            mib(tests::costs::bpf_memory(self.host)?)
        } else {
            0.0
        };
        if self.datapath == "ipvs" {
            kernel += mib(proc_bytes("meminfo", "SUnreclaim:")?.saturating_sub(self.slab));
            print_largest_slab_caches();
        }
        self.note(&format!("{stage}kernel_mib"), "MiB", &[kernel]);
        self.note(&format!("{stage}peak_with_kernel_mib"), "MiB", &[peak + kernel]);
        Ok(())
    }

    /// From the start of netd until its kernel has a change that it has missed.
    fn restart(&mut self, backends: &mut Backends) -> anyhow::Result<()> {
        self.host.kill_netd()?;
        self.host.begin_netd()?;
        let took = self.change(backends, 0, false)?;
        self.note("restart_s", "s", &[took.as_secs_f64()]);
        self.note("restart_cpu_s", "CPU s", &[self.cpu()?]);
        self.change(backends, 0, true).map(drop)
    }

    fn time_status(&mut self) -> anyhow::Result<()> {
        let mut times = Vec::new();
        for _ in 0..3 {
            let began = Instant::now();
            let output = self.host.netctl("status")?;
            ensure!(output.stdout.contains("kernel writes"), "no status: {}", output.stderr);
            times.push(began.elapsed().as_secs_f64());
        }
        self.note("status_s", "s", &times);
        Ok(())
    }

    /// A full table of the kernel is one of them.
    fn problems(&mut self) -> anyhow::Result<()> {
        #[derive(serde::Deserialize)]
        struct Status {
            problems: Vec<String>,
        }
        let output = self.host.netctl("status -o json")?;
        let status: Status = serde_json::from_str(&output.stdout).context(output.stderr)?;
        status
            .problems
            .iter()
            .take(10)
            .for_each(|problem| eprintln!("    {problem}"));
        self.note("problems", "in status", &[status.problems.len() as f64]);
        Ok(())
    }
}

/// Shows where the kernel's memory is, if the kernel has `/proc/slabinfo`.
fn print_largest_slab_caches() {
    const SHOWN: usize = 8;

    let text = std::fs::read_to_string("/proc/slabinfo").unwrap_or_default();
    // A line begins with the name, the objects in use, all objects, and the size of one.
    let parse_cache = |line: &str| {
        let mut words = line.split_whitespace();
        let name = words.next()?.to_owned();
        let objects: u64 = words.nth(1)?.parse().ok()?;
        let size: u64 = words.next()?.parse().ok()?;
        Some((objects * size, objects, name))
    };
    let mut caches = Vec::from_iter(text.lines().filter_map(parse_cache));
    caches.sort_unstable();
    for (bytes, objects, name) in caches.iter().rev().take(SHOWN) {
        eprintln!("    {name}: {objects} objects, {:.0} MiB", mib(*bytes));
    }
}

/// A size from a file of proc(5).
fn proc_bytes(file: &str, key: &str) -> anyhow::Result<u64> {
    let text = std::fs::read_to_string(format!("/proc/{file}"))?;
    let kib = text.lines().find_map(|line| line.strip_prefix(key)?.strip_suffix("kB"));
    Ok(kib
        .with_context(|| format!("/proc/{file} lacks {key}"))?
        .trim()
        .parse::<u64>()?
        << 10)
}
