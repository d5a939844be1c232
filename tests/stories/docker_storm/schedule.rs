//! The events of a storm. The seed and the length fix them all.

use std::collections::BTreeMap;

use rand::{RngExt, SeedableRng, rngs::StdRng, seq::SliceRandom};
use tests::half_alive::HalfFault;

pub(super) const NODES: usize = 5;
/// The first nodes.
pub(super) const MANAGERS: usize = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    KillNetd,
    StopNetd,
    PauseNetd,
    /// Freezes all threads of a manager's netd except Raft's.
    HangManager,
    KillRunner,
    KillDockerd,
    KillContainers,
    Reboot,
    FullDisk,
    /// Cuts the node off from all others.
    Isolate,
    /// Cuts the node and its peer off from the rest.
    Split,
    Loss,
    Half(HalfFault),
}

/// Faults of different layers may strike a node at the same time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Layer {
    Processes,
    Disk,
    Network,
}

impl Kind {
    const ALL: [Kind; 19] = [
        Kind::KillNetd,
        Kind::StopNetd,
        Kind::PauseNetd,
        Kind::HangManager,
        Kind::KillRunner,
        Kind::KillDockerd,
        Kind::KillContainers,
        Kind::Reboot,
        Kind::FullDisk,
        Kind::Isolate,
        Kind::Split,
        Kind::Loss,
        Kind::Half(HalfFault::OneWayPair),
        Kind::Half(HalfFault::BrokenPair),
        Kind::Half(HalfFault::BlockedPort(2377)),
        Kind::Half(HalfFault::SmallMtu),
        Kind::Half(HalfFault::Freeze),
        Kind::Half(HalfFault::HungDisk),
        Kind::Half(HalfFault::FlappingAddress),
    ];

    pub(super) fn layer(self) -> Layer {
        match self {
            Kind::FullDisk => Layer::Disk,
            // These need processes on the node, which a reboot would end.
            Kind::Half(HalfFault::Freeze | HalfFault::HungDisk | HalfFault::FlappingAddress) => Layer::Processes,
            Kind::Isolate | Kind::Split | Kind::Loss | Kind::Half(_) => Layer::Network,
            _ => Layer::Processes,
        }
    }

    fn ends_a_daemon(self) -> bool {
        matches!(
            self,
            Kind::KillNetd | Kind::StopNetd | Kind::HangManager | Kind::KillRunner | Kind::Reboot
        )
    }
}

/// Nodes are indices into the lab's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Fault {
    pub kind: Kind,
    pub node: usize,
    pub peer: usize,
    pub seconds: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Change {
    Scale(&'static str, u32),
    Update(&'static str),
    CreateOrRemove(&'static str),
    RunJob,
    RotateCa,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TunnelChange {
    Encrypt(bool),
    Rekey(usize),
}

/// Events that happen in turn, each no earlier than its second.
pub(super) type Track<T> = Vec<(u64, T)>;

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Schedule {
    /// A manager and a worker whose netd and netd-run never end, so that their leaks add up.
    pub survivors: [usize; 2],
    pub faults: BTreeMap<(usize, Layer), Track<Fault>>,
    /// One for each minute. They precede the others, one at a time, each with its node.
    pub lasting: Vec<(HalfFault, usize)>,
    pub changes: Track<Change>,
    /// The storm begins encrypted.
    pub tunnel: Track<TunnelChange>,
}

impl Schedule {
    pub(super) fn new(seed: u64, seconds: u64) -> Schedule {
        let mut rng = StdRng::seed_from_u64(seed);
        let survivors = [rng.random_range(0..MANAGERS), rng.random_range(MANAGERS..NODES)];
        // With a generator for each, a shorter storm is the beginning of a longer one.
        let mut fork = || StdRng::seed_from_u64(rng.random());
        Schedule {
            survivors,
            faults: faults(&mut fork(), seconds, survivors),
            changes: changes(&mut fork(), seconds),
            tunnel: tunnel(&mut fork(), seconds),
            lasting: lasting(seed, seconds, survivors),
        }
    }

    /// A manager and a worker whose daemons may end.
    pub(super) fn expendable(&self) -> [usize; 2] {
        successors(self.survivors)
    }
}

/// Shuffles the events, and spreads them over the first 50 s of the minute from `start`.
fn spread<T>(rng: &mut StdRng, start: u64, mut events: Vec<T>) -> Track<T> {
    events.shuffle(rng);
    let step = 50 / events.len() as u64;
    let times = (0..).map(|position| start + position * step + rng.random_range(0..step));
    times.zip(events).collect()
}

fn faults(rng: &mut StdRng, seconds: u64, survivors: [usize; 2]) -> BTreeMap<(usize, Layer), Track<Fault>> {
    let mut tracks = BTreeMap::<_, Track<Fault>>::new();
    for minute in (0..seconds).step_by(60) {
        for (at, kind) in spread(rng, minute, Kind::ALL.to_vec()) {
            let mut nodes = Vec::from_iter((0..NODES).filter(|n| !(kind.ends_a_daemon() && survivors.contains(n))));
            nodes.shuffle(rng);
            // A fault waits for the last one of its track, which would prolong the storm.
            nodes.sort_by_key(|node| {
                let last = tracks.get(&(*node, kind.layer())).and_then(|track| track.last());
                last.map_or(at, |(start, fault)| at.max(start + fault.seconds))
            });
            if kind == Kind::HangManager {
                nodes.retain(|node| *node < MANAGERS);
            }
            let fault = Fault {
                kind,
                node: nodes[0],
                peer: nodes[1],
                seconds: rng.random_range(1..=14),
            };
            tracks.entry((fault.node, kind.layer())).or_default().push((at, fault));
        }
    }
    tracks
}

/// The next manager and the next worker.
fn successors([manager, worker]: [usize; 2]) -> [usize; 2] {
    [
        (manager + 1) % MANAGERS,
        MANAGERS + (worker + 1 - MANAGERS) % (NODES - MANAGERS),
    ]
}

/// Five successive seeds of three minutes have every kind.
fn lasting(seed: u64, seconds: u64, survivors: [usize; 2]) -> Vec<(HalfFault, usize)> {
    let [manager, worker] = successors(survivors);
    let kinds = HalfFault::ALL
        .into_iter()
        .cycle()
        .skip(seed as usize % HalfFault::ALL.len() * 3);
    let with_node = (0..seconds / 60).zip(kinds).map(|(minute, kind)| match kind {
        HalfFault::LockedManager => (kind, manager),
        HalfFault::Clone | HalfFault::ClockStep(_) => (kind, worker),
        _ => (kind, if (seed % 3 + minute) % 3 == 2 { manager } else { worker }),
    });
    with_node.collect()
}

fn changes(rng: &mut StdRng, seconds: u64) -> Track<Change> {
    let of_minute = |minute| {
        let events = vec![
            Change::Scale("web", rng.random_range(2..=5)),
            Change::Scale("db", rng.random_range(1..=3)),
            Change::Update("web"),
            Change::Update("db"),
            Change::CreateOrRemove("cache"),
            Change::RunJob,
            Change::RunJob,
            Change::RunJob,
            Change::RotateCa,
        ];
        spread(rng, minute, events)
    };
    (0..seconds).step_by(60).flat_map(of_minute).collect()
}

fn tunnel(rng: &mut StdRng, seconds: u64) -> Track<TunnelChange> {
    let of_minute = |minute: u64| {
        let off = minute + rng.random_range(20..40);
        [
            (
                minute + rng.random_range(0..20),
                TunnelChange::Rekey(rng.random_range(0..NODES)),
            ),
            (off, TunnelChange::Encrypt(false)),
            (off + rng.random_range(0..15), TunnelChange::Encrypt(true)),
        ]
    };
    (0..seconds).step_by(60).flat_map(of_minute).collect()
}

#[test]
fn a_seed_fixes_the_schedule_and_a_minute_has_every_fault() {
    for seed in 0..20 {
        let (short, long) = (Schedule::new(seed, 60), Schedule::new(seed, 300));
        assert_eq!(short, Schedule::new(seed, 60));
        assert_ne!(short, Schedule::new(seed + 1, 60));
        assert!(long.changes.starts_with(&short.changes) && long.tunnel.starts_with(&short.tunnel));
        assert!(
            short
                .faults
                .iter()
                .all(|(key, track)| long.faults[key].starts_with(track))
        );
        for kind in Kind::ALL {
            let (at, fault) = short.faults.values().flatten().find(|(_, f)| f.kind == kind).unwrap();
            assert!(*at < 60 && !(kind.ends_a_daemon() && short.survivors.contains(&fault.node)));
        }
    }
}
