use AcmeChallenge::{Dns, Http};

use super::*;
use crate::{RenewalWindow, authority::DnsProvider, certificate::tests::certificate};

const DAY: u64 = 86_400;

fn authority(directory: &str) -> Authority {
    Authority {
        directory: directory.into(),
        ..Authority::default()
    }
}

fn fail(record: &mut OrderRecord, now: u64, pause: u64) {
    let failure = OrderFailure {
        why: "no".into(),
        is_final: true,
        pause,
    };
    record.end(&authority("one"), Err(failure), now);
}

fn succeed(record: &mut OrderRecord, issued: &Certificate, now: u64) {
    record.begin(&authority("one"), Http, now);
    record.end(&authority("one"), Ok(issued.clone()), now);
}

fn window(start: u64, end: u64) -> RenewalInfo {
    RenewalInfo {
        window: Some(RenewalWindow { start, end }),
        ..RenewalInfo::default()
    }
}

/// The seconds of a day at which a leader begins an attempt.
fn attempts(mut after_each: impl FnMut(&mut OrderRecord, u64)) -> Vec<u64> {
    let ca = authority("one");
    let mut record = OrderRecord::default();
    let mut times = Vec::new();
    for now in 0..DAY {
        if record.due_at(&ca, Http, None) <= now {
            record.begin(&ca, Http, now);
            after_each(&mut record, now);
            record = OrderRecord::decode(&record.encode());
            times.push(now);
        }
    }
    times
}

#[test]
fn neither_failures_nor_elections_nor_users_make_a_storm() {
    assert_eq!(
        attempts(|record, now| fail(record, now, 0))[..6],
        [0, 60, 300, 1260, 5100, 20_460]
    );
    assert_eq!(attempts(|_, _| {})[..6], [0, 1, 2, 3, 60, 61], "each leader dies");
    for (demanded, pause) in [(0, 60), (7200, 7200)] {
        let hurried = attempts(|record, now| {
            fail(record, now, demanded);
            record.shorten_backoff();
        });
        assert_eq!(hurried[..3], [0, pause, 2 * pause]);
        assert!(hurried.len() <= 100);
    }
}

#[test]
fn a_certificate_is_renewed_after_two_thirds_or_for_another_ca() {
    let issued = certificate("a.test");
    for (clock, due) in [(0, 60 * DAY), (400 * DAY, 430 * DAY)] {
        let mut record = OrderRecord::default();
        succeed(&mut record, &issued, clock);
        assert_eq!(record.due_at(&authority("one"), Http, Some(&issued)), due);
        assert_eq!(record.due_at(&authority("two"), Http, Some(&issued)), 0);
    }
}

#[test]
fn dns_settings_end_only_the_backoff_of_dns_orders() {
    let mut ca = authority("one");
    let mut record = OrderRecord::default();
    record.begin(&ca, Http, 0);
    fail(&mut record, 0, 0);

    ca.dns = Some(DnsProvider::default());
    assert_eq!(record.due_at(&ca, Http, None), 60);
    assert_eq!(record.due_at(&ca, Dns, None), 0);
}

#[test]
fn the_renewal_follows_the_window_of_the_ca() {
    let issued = certificate("a.test");
    for (info, due) in [
        (window(40 * DAY, 42 * DAY), 40 * DAY + 7),
        (window(65 * DAY, 66 * DAY), 65 * DAY + 7),
        // The warning begins on day 76.
        (window(89 * DAY, 90 * DAY), 69 * DAY),
        (window(42 * DAY, 40 * DAY), 60 * DAY),
        (RenewalInfo::default(), 60 * DAY),
        (window(DAY, DAY + 100), DAY + 7),
    ] {
        let mut record = OrderRecord::default();
        succeed(&mut record, &issued, 0);
        record.follow_renewal_info(&issued, &info, 0, 7);
        // Neither the same window again nor a failed request changes the choice.
        record.follow_renewal_info(&issued, &info, 100, 8);
        record.follow_renewal_info(&issued, &RenewalInfo::default(), 200, 9);

        let record = OrderRecord::decode(&record.encode());
        assert_eq!(record.due_at(&authority("one"), Http, Some(&issued)), due, "{info:?}");
    }
}

#[test]
fn the_ca_is_asked_again_when_it_says_so_within_bounds() {
    let issued = certificate("a.test");
    let ca = authority("one");
    for (retry_after, interval) in [
        (Some(3600), 3600),
        (Some(0), 60),
        (Some(u64::MAX), DAY),
        (None, DAY / 4),
    ] {
        let mut record = OrderRecord::default();
        succeed(&mut record, &issued, 0);
        assert!(record.needs_renewal_info(&ca, &issued, 0));

        let info = RenewalInfo {
            retry_after,
            ..RenewalInfo::default()
        };
        record.follow_renewal_info(&issued, &info, 0, 0);
        assert!(!record.needs_renewal_info(&ca, &issued, interval - 1));
        assert!(record.needs_renewal_info(&ca, &issued, interval));
        assert!(!record.needs_renewal_info(&ca, &issued, issued.expires_at));

        record.shorten_backoff();
        assert!(record.needs_renewal_info(&ca, &issued, 60));
    }
}

#[test]
fn a_ca_that_wants_every_certificate_renewed_at_once_causes_no_loop() {
    let issued = certificate("a.test");
    let mut record = OrderRecord::default();
    let mut times = vec![0];
    for _ in 0..5 {
        let now = times[times.len() - 1];
        succeed(&mut record, &issued, now);
        record.follow_renewal_info(&issued, &window(0, 1), now, 0);
        times.push(record.due_at(&authority("one"), Http, Some(&issued)));
    }
    assert_eq!(times, [0, 60, 300, 1260, 5100, 20_460]);
}

#[test]
fn only_the_first_attempts_at_the_same_ca_name_the_replaced_certificate() {
    let mut record = OrderRecord::default();
    succeed(&mut record, &certificate("a.test"), 0);
    assert!(record.replaced_certificate(&authority("two"), "a.test").is_none());

    for names_it in [true, true, false] {
        record.begin(&authority("one"), Http, 60 * DAY);
        let replaced = record.replaced_certificate(&authority("one"), "a.test");
        assert_eq!(replaced.is_some(), names_it);
        fail(&mut record, 60 * DAY, 0);
    }
}
