//! Times IPVS programming: creating N services of M backends, changing single backends, and reading everything after a
//! restart. Runs in a temporary namespace.
//!
//! `ipvs_load SERVICES BACKENDS rr|mh|... [4|6]` prints `key=value` lines, and exits non-zero on failure.

#![allow(clippy::disallowed_methods, reason = "it measures time")]

use std::{
    env,
    error::Error,
    fs,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    process::ExitCode,
    time::{Duration, Instant},
};

use kernel::{
    ipvs::{Ipvs, Report},
    netns,
};
use mesh::ipvs::{
    Dest, DestKey, Family, Forward, IpvsService, IpvsStep, IpvsTable, IpvsTimeouts, SchedFlags, Scheduler, ServiceKey,
    mark_of, plan,
};

/// Changes of one backend that are timed.
const CHANGES: u32 = 101;

type Failure = Box<dyn Error + Send + Sync>;

struct Load {
    services: u32,
    backends: u32,
    scheduler: Scheduler,
    family: Family,
}

fn main() -> ExitCode {
    let args: Vec<String> = env::args().skip(1).collect();
    let done = parse_args(&args).and_then(|load| netns::run_in_new(|| run(&load))?);
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => {
            eprintln!("ipvs_load: {e}");
            ExitCode::FAILURE
        }
    }
}

fn parse_args(args: &[String]) -> Result<Load, Failure> {
    let usage = "try: ipvs_load SERVICES BACKENDS mh|rr|... [4|6]";
    let [services, backends, scheduler, rest @ ..] = args else {
        return Err(usage.into());
    };
    let load = Load {
        services: services.parse().map_err(|_| usage)?,
        backends: backends.parse().map_err(|_| usage)?,
        scheduler: Scheduler::named(scheduler),
        family: match rest {
            [] => Family::V4,
            [version] if version == "4" => Family::V4,
            [version] if version == "6" => Family::V6,
            _ => return Err(usage.into()),
        },
    };
    let bounded = (1..=100_000).contains(&load.services) && (1..=100).contains(&load.backends);
    if !bounded || !Scheduler::ALL.contains(&load.scheduler) {
        return Err(format!("1-100000 services of 1-100 backends; {usage}").into());
    }
    Ok(load)
}

impl Load {
    fn key(&self, service: u32) -> Result<ServiceKey, Failure> {
        let mark = mark_of(service + 1).ok_or("too many services")?;
        Ok(ServiceKey::by_mark(mark, self.family))
    }

    fn dest(&self, service: u32, backend: u32) -> DestKey {
        let n = service * self.backends + backend + 1;
        let address = match self.family {
            Family::V4 => IpAddr::V4(Ipv4Addr::from(0x0a00_0000 + n)),
            Family::V6 => IpAddr::V6(Ipv6Addr::from((0xfd00_0080u128 << 96) + u128::from(n))),
        };
        DestKey { address, port: 8080 }
    }

    fn table(&self) -> Result<IpvsTable, Failure> {
        let service = |n| -> Result<_, Failure> {
            Ok((
                self.key(n)?,
                IpvsService {
                    scheduler: self.scheduler,
                    flags: match self.scheduler {
                        Scheduler::Mh => SchedFlags::MAGLEV,
                        _ => SchedFlags::default(),
                    },
                    timeout: 0,
                    dests: (0..self.backends)
                        .map(|backend| (self.dest(n, backend), dest_with_weight(1)))
                        .collect(),
                },
            ))
        };
        Ok(IpvsTable {
            services: (0..self.services).map(service).collect::<Result<_, Failure>>()?,
            timeouts: IpvsTimeouts::default(),
        })
    }
}

fn dest_with_weight(weight: u32) -> Dest {
    Dest {
        weight,
        forward: Forward::Masquerade,
    }
}

fn run(load: &Load) -> Result<(), Failure> {
    let wanted = load.table()?;
    let mut ipvs = Ipvs::open()?;
    println!("services={}", load.services);
    println!("backends={}", load.services * load.backends);
    println!("scheduler={}", load.scheduler);

    // The first service loads the scheduler's module. Keep that out of the timing.
    let first = load.key(0)?;
    let mut warm_up = wanted.clone();
    warm_up.services.retain(|key, _| *key == first);
    check_report(ipvs.apply(&plan(&IpvsTable::default(), &warm_up)))?;
    check_report(ipvs.apply(&plan(&warm_up, &IpvsTable::default())))?;

    let free = available_kib()?;
    let begin = Instant::now();
    let observed = ipvs.observe()?;
    let steps = plan(&observed, &wanted);
    check_report(ipvs.apply(&steps))?;
    let took = begin.elapsed();
    println!("program_steps={}", steps.len());
    println!("program_s={:.4}", took.as_secs_f64());
    println!("memory_kib={}", free.saturating_sub(available_kib()?));

    // Like a restarting daemon: read everything, write nothing.
    let begin = Instant::now();
    let observed = Ipvs::open()?.observe()?;
    let read = begin.elapsed();
    let begin = Instant::now();
    let steps = plan(&observed, &wanted);
    println!("observe_s={:.4}", read.as_secs_f64());
    println!("plan_again_s={:.4}", begin.elapsed().as_secs_f64());
    println!("plan_again_steps={}", steps.len());
    if observed != wanted {
        return Err("IPVS does not hold what it was told".into());
    }

    // One backend drains; one goes and another comes. Services far apart, so that no cache helps.
    let mut drains = Vec::new();
    let mut swaps = Vec::new();
    for i in 0..CHANGES {
        let n = i * (load.services / CHANGES).max(1) % load.services;
        let service = load.key(n)?;
        let dest = load.dest(n, 0);
        let set = |weight, new| IpvsStep::SetDest {
            service,
            dest,
            value: weight,
            new,
        };
        drains.push(time_steps(&mut ipvs, &[set(dest_with_weight(0), false)])?);
        check_report(ipvs.apply(&[set(dest_with_weight(1), false)]))?;
        let swap = [IpvsStep::RemoveDest { service, dest }, set(dest_with_weight(1), true)];
        swaps.push(time_steps(&mut ipvs, &swap)?);
    }
    println!("changes={CHANGES}");
    println!("change_us={:.1}", median_micros(&mut drains));
    println!("change_max_us={:.1}", max_micros(&drains));
    println!("swap_us={:.1}", median_micros(&mut swaps));

    let begin = Instant::now();
    check_report(ipvs.apply(&plan(&wanted, &IpvsTable::default())))?;
    println!("remove_s={:.4}", begin.elapsed().as_secs_f64());
    Ok(())
}

fn time_steps(ipvs: &mut Ipvs, steps: &[IpvsStep]) -> Result<Duration, Failure> {
    let begin = Instant::now();
    check_report(ipvs.apply(steps))?;
    Ok(begin.elapsed())
}

fn check_report(report: Report) -> Result<(), Failure> {
    match report.failed.into_iter().next() {
        None => Ok(()),
        Some((step, e)) => Err(format!("{step:?}: {e}").into()),
    }
}

/// The median in microseconds. Sorts `durations`.
fn median_micros(durations: &mut [Duration]) -> f64 {
    durations.sort_unstable();
    durations
        .get(durations.len() / 2)
        .map_or(0.0, |duration| duration.as_secs_f64() * 1e6)
}

fn max_micros(durations: &[Duration]) -> f64 {
    durations
        .iter()
        .max()
        .map_or(0.0, |duration| duration.as_secs_f64() * 1e6)
}

/// `MemAvailable` of /proc/meminfo, KiB.
fn available_kib() -> Result<u64, Failure> {
    let text = fs::read_to_string("/proc/meminfo")?;
    let line = text.lines().find_map(|line| line.strip_prefix("MemAvailable:"));
    let kib = line.and_then(|line| line.split_whitespace().next()?.parse().ok());
    Ok(kib.ok_or("/proc/meminfo has no MemAvailable")?)
}
