//! The fuzz target for the problems that other nodes report: in JSON, or as single lines.

use model::{
    Name,
    problem::{Problem, group_by_cause},
    reasons::problem_lines,
};

use super::sure;

pub(super) fn open(bytes: &[u8]) {
    let line = String::from_utf8_lossy(bytes);
    let service: Name = sure("db".parse());
    let _ = problem_lines::is_wait_for(&line, "host2");

    let mut problems: Vec<Problem> = serde_json::from_slice(bytes).unwrap_or_default();
    problems.extend([
        problem_lines::decode_wait(&service, &line),
        problem_lines::decode_service_line(&service, &line),
    ]);

    let _ = group_by_cause(&problems);
    for problem in &problems {
        let _ = problem.to_string();
    }
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    [
        "db.1 waits for host2, which has its volume; try: netctl volume ls",
        "https://shop.test: no certificate; hint: check its DNS record",
        r#"[{"subject":{"kind":"service","name":"db"},"cause":{"kind":"node_unavailable","node":2},"severity":"error",
            "node":1,"message":"db.1 waits","remedies":["netctl node ls"]},
            {"subject":{"kind":"node"},"cause":{"kind":"disk"},"severity":"warning","node":2,"message":"it is full"}]"#,
    ]
    .map(Vec::from)
    .into()
}
