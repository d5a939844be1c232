use super::*;

/// The tests share the register, and one of them lets its entries expire.
static SERIAL: Mutex<()> = Mutex::new(());

fn is_shown(message: &str) -> bool {
    current().iter().any(|problem| problem.message == message)
}

#[test]
fn a_failure_is_shown_until_its_own_work_succeeds() {
    let _serial = SERIAL.lock().ignore_poison();
    record_result(Cause::Disk, "sweep", "df -h", &Err::<(), _>("busy"));
    record_result(Cause::Disk, "other work", "df -h", &Ok::<_, &str>(()));
    assert!(is_shown("cannot sweep: busy"));

    record_result(Cause::Disk, "sweep", "df -h", &Ok::<_, &str>(()));
    assert!(!is_shown("cannot sweep: busy"));
}

#[test]
fn only_the_failure_of_single_work_expires() {
    let _serial = SERIAL.lock().ignore_poison();
    let reporter = Reporter::new(Cause::Disk);
    reporter.set(Some(Problem::new("the disk is full", "")));
    record_result(Cause::Disk, "save", "", &Err::<(), _>("busy"));

    let later = current_at(Instant::now() + FAILURE_LIFETIME);
    assert_eq!(later, [Problem::new("the disk is full", "").caused_by(Cause::Disk)]);
}

#[test]
fn problems_end_with_their_reporter() {
    let _serial = SERIAL.lock().ignore_poison();
    let stopping = Reporter::new(Cause::Managers);
    let staying = Reporter::new(Cause::Managers);
    stopping.set_for("step", Some(Problem::new("the first fails", "")));
    staying.set_for("step", Some(Problem::new("the second fails", "")));

    drop(stopping);
    assert!(!is_shown("the first fails"));
    assert!(is_shown("the second fails"));
}

#[test]
fn a_flood_from_one_reporter_hides_no_other() {
    let _serial = SERIAL.lock().ignore_poison();
    let flooding = Reporter::new(Cause::Disk);
    for task in 0..1000 {
        flooding.set_for(&task.to_string(), Some(Problem::new("cannot write", "")));
    }
    let quiet = Reporter::new(Cause::Dns);
    quiet.set(Some(Problem::new("no DNS", "")));

    assert_eq!(current().len(), MAX_PER_REPORTER + 1);
    assert!(is_shown("no DNS"));
}
