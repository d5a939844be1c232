//! The lane `distributions`: runs the story of that name in a guest for each system.

use std::sync::{Mutex, PoisonError};

use anyhow::ensure;
use lab::Distribution;

use super::report::Report;
use super::{HAS_GUESTS, beside};
use crate::suite::{self, Suite, Sums};
use crate::{packages, test_kernels};

pub(super) const STORY: &str = "distributions";

pub(super) fn run(filter: Option<&str>, report: &Report) -> anyhow::Result<()> {
    ensure!(HAS_GUESTS, "the lane's guests are for x86-64 alone");
    let names = Vec::from_iter(Distribution::ALL.iter().map(|system| system.name));
    let chosen = Vec::from_iter(names.iter().filter(|name| name.contains(filter.unwrap_or_default())));
    ensure!(
        !chosen.is_empty(),
        "the filter fits none of these: {}",
        names.join(", ")
    );
    report.prepare("install", || {
        packages::ensure(&[packages::STORIES, packages::KERNEL61].concat())
    })?;
    let story = suite::named(STORY, &report.prepare("build", suite::stories)?)?;
    let queue = Mutex::new(chosen.into_iter());
    let next = || queue.lock().unwrap_or_else(PoisonError::into_inner).next();
    let work = || std::iter::from_fn(next).for_each(|name| check(name, &story, report));
    beside(work, work);
    Ok(())
}

/// Takes one core.
pub(super) fn check(name: &'static str, story: &Suite, report: &Report) {
    report.check(name, || {
        let result = test_kernels::distributions::run(Distribution::named(name)?, story);
        report.count(
            format!("as {name}"),
            Sums {
                passed: result.is_ok().into(),
                failed: result.is_err().into(),
                ignored: 0,
            },
        );
        result
    });
}
