use super::{RenewalAction::*, RenewalEvent::*, *};

const DUE: RenewalAction = Renew("renewal was due");

fn wall(ms: u64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_millis(ms)
}

fn wait(ms: u64) -> RenewalAction {
    Wait(Duration::from_millis(ms))
}

fn check() -> RenewalEvent {
    Check(WantedCertificate::default())
}

fn not_renewed(cause: &str) -> RenewalAction {
    ReportProblem(format!("the certificate was not renewed (renewal was due): {cause}"))
}

const REJECTION: &str = "managers do not accept this node: removed";

fn rejected() -> RenewalEvent {
    TradeInFailed("removed".into())
}

struct Script {
    machine: RenewalMachine,
    start: Instant,
    now: RenewalNow,
}

impl Script {
    /// A worker whose certificate from CA `a` is valid for 1,000 s.
    fn new(seed: u64) -> Script {
        let start = Instant::now();
        let now = RenewalNow {
            time: start,
            wall: wall(0),
            life: wall(0)..wall(1_000_000),
            role: Role::Worker,
            issuer: "a".into(),
            runs_manager: false,
        };
        Script {
            machine: RenewalMachine::new(&now, seed),
            start,
            now,
        }
    }

    /// Each row: milliseconds since the start, an event, the expected actions.
    #[track_caller]
    fn run<const N: usize>(&mut self, rows: [(u64, RenewalEvent, &[RenewalAction]); N]) {
        for (row, (ms, event, expected)) in rows.into_iter().enumerate() {
            (self.now.time, self.now.wall) = (self.start + Duration::from_millis(ms), wall(ms));
            assert_eq!(self.machine.handle(&self.now, event), expected, "row {row} at {ms} ms");
        }
    }
}

#[test]
fn renewals_spread_from_half_to_four_fifths_of_the_life() {
    let mut times: Vec<_> = (0..200).map(|seed| Script::new(seed).machine.renew_at).collect();
    times.sort();
    assert!((wall(500_000)..wall(520_000)).contains(&times[0]));
    assert!((wall(780_000)..wall(800_000)).contains(&times[199]));
}

#[test]
fn each_certificate_is_renewed_at_its_own_time() {
    let mut s = Script::new(0);
    s.machine.renew_at = wall(600_000);
    s.run([
        (0, check(), &[wait(60_000)]),
        (599_000, check(), &[wait(1000)]),
        (600_000, check(), &[DUE]),
    ]);
    s.now.life = wall(600_000)..wall(1_600_000);
    s.run([
        (600_000, Renewed, &[]),
        (1_000_000, check(), &[wait(60_000)]),
        (1_400_000, check(), &[DUE]),
    ]);
}

#[test]
fn another_role_or_ca_renews_at_once() {
    for (role, issuer, expected) in [
        (Role::Worker, "a", wait(60_000)),
        (Role::Manager, "a", Renew("the role has changed")),
        (Role::Worker, "b", Renew("the CA has changed")),
    ] {
        let (role, issuer) = (Some(role), Some(issuer.into()));
        Script::new(0).run([(0, Check(WantedCertificate { role, issuer }), &[expected])]);
    }
}

#[test]
fn failed_renewals_back_off_less_near_the_expiry() {
    let mut s = Script::new(0);
    for (ms, pause) in [
        (800_000, 250),
        (800_250, 500),
        (800_750, 1000),
        (801_750, 2000),
        (988_000, 1500),
        (998_000, 1000),
    ] {
        s.run([
            (ms, check(), &[DUE]),
            (ms, RenewalFailed("timeout".into()), &[not_renewed("timeout")]),
            (ms, check(), &[wait(pause)]),
        ]);
    }
}

#[test]
fn trade_ins_are_rate_limited_until_a_token_is_presented() {
    Script::new(0).run([
        (0, Refused, &[]),
        (0, check(), &[TradeIn]),
        (0, rejected(), &[ReportProblem(REJECTION.into()), wait(2000)]),
        (500, Refused, &[]),
        (500, check(), &[wait(1500)]),
        (2000, check(), &[TradeIn]),
        (2000, TradedIn, &[wait(60_000)]),
        (3000, Refused, &[]),
        (3000, check(), &[wait(3000)]),
        (4000, Rejoined, &[]),
        (4000, check(), &[wait(60_000)]),
        (4000, Refused, &[]),
        (4000, check(), &[TradeIn]),
    ]);
}

#[test]
fn a_failed_trade_in_is_repeated_without_another_refusal() {
    Script::new(0).run([
        (0, Refused, &[]),
        (0, check(), &[TradeIn]),
        (0, rejected(), &[ReportProblem(REJECTION.into()), wait(2000)]),
        (2000, check(), &[TradeIn]),
        (2000, TradedIn, &[wait(60_000)]),
    ]);
}

#[test]
fn a_renewal_ends_the_repeated_trade_ins() {
    let wants_new_ca = Check(WantedCertificate {
        role: None,
        issuer: Some("b".into()),
    });
    Script::new(0).run([
        (0, Refused, &[]),
        (0, check(), &[TradeIn]),
        (0, rejected(), &[ReportProblem(REJECTION.into()), wait(2000)]),
        (1000, wants_new_ca, &[Renew("the CA has changed")]),
        (1000, Renewed, &[]),
        (2000, check(), &[wait(60_000)]),
    ]);
}

#[test]
fn an_expired_worker_trades_in_and_an_expired_manager_renews() {
    Script::new(0).run([(1_000_000, check(), &[wait(0)]), (1_000_000, check(), &[TradeIn])]);
    let mut s = Script::new(0);
    s.now.runs_manager = true;
    s.run([(1_000_000, check(), &[DUE])]);
}

#[test]
fn a_rejection_stays_in_the_status_until_a_certificate_arrives() {
    let refused = not_renewed("managers do not accept the current certificate");
    Script::new(0).run([
        (800_000, check(), &[DUE]),
        (800_000, RenewalRefused, &[refused]),
        (800_000, check(), &[TradeIn]),
        (801_000, rejected(), &[ReportProblem(REJECTION.into()), DUE]),
        (801_000, RenewalFailed("timeout".into()), &[not_renewed(REJECTION)]),
        (801_000, Rejoined, &[]),
        (801_000, check(), &[DUE]),
        (801_000, RenewalFailed("timeout".into()), &[not_renewed("timeout")]),
    ]);
}

#[test]
fn a_trade_in_that_did_not_help_is_soon_repeated() {
    let mut s = Script::new(0);
    for (ms, pause) in [(0, 2000), (2000, 4000), (6000, 8000), (100_000, 2000)] {
        s.run([
            (ms, Refused, &[]),
            (ms, check(), &[TradeIn]),
            (ms, TradedIn, &[wait(60_000)]),
            (ms, Refused, &[]),
            (ms, check(), &[wait(pause)]),
        ]);
    }
}

#[test]
fn a_renewal_from_the_wrong_ca_is_repeated_after_a_pause() {
    let wants_b = || {
        Check(WantedCertificate {
            role: None,
            issuer: Some("b".into()),
        })
    };
    Script::new(0).run([
        (0, wants_b(), &[Renew("the CA has changed")]),
        (0, Renewed, &[]),
        (0, wants_b(), &[wait(250)]),
        (250, wants_b(), &[Renew("the CA has changed")]),
    ]);
}
