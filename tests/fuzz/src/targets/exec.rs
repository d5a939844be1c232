//! The fuzz target for a command's stream: its opening between nodes, the runner's lines, and the frames.

use model::api::{Done, ExecFrame, RunnerAnswer, RunnerRequest, TerminalSize};
use netd_rpc::node_stream::{StreamAnswer, StreamRequest};

pub(super) fn open(mut bytes: &[u8]) {
    let _ = serde_json::from_slice::<StreamRequest<serde_json::Value>>(bytes);
    let _ = serde_json::from_slice::<StreamAnswer>(bytes);
    let _ = serde_json::from_slice::<RunnerAnswer<Done>>(bytes);
    if let Ok(RunnerRequest::Exec { exec, .. }) = serde_json::from_slice(bytes) {
        let _ = exec.check();
    }
    while let Some((frame, rest)) = first_frame(bytes) {
        assert_eq!(first_frame(&frame.encode()), Some((frame, &[][..])));
        bytes = rest;
    }
}

fn first_frame(bytes: &[u8]) -> Option<(ExecFrame, &[u8])> {
    let (head, rest) = bytes.split_first_chunk()?;
    let (kind, length) = ExecFrame::decode_head(*head).ok()?;
    let (payload, rest) = rest.split_at_checked(length)?;
    Some((ExecFrame::decode(kind, payload.to_vec()).ok()?, rest))
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let frames = [
        ExecFrame::Resize(TerminalSize { rows: 24, columns: 300 }),
        ExecFrame::Stdin(Vec::new()),
        ExecFrame::Stdout(vec![0, 255]),
        ExecFrame::Stderr(b"no\n".to_vec()),
        ExecFrame::Ping,
        ExecFrame::Error("lost".to_owned()),
        ExecFrame::Exit(127),
    ];
    vec![
        frames.iter().flat_map(ExecFrame::encode).collect(),
        br#"{"request":"exec","task":"web.1","exec":{"command":["sh"],"env":{"A":"1"},"workdir":"/"}}"#.to_vec(),
        br#"{"from":2,"to":3,"socket":{"runner":null},"caller":{},"method":"POST","path":"/"}"#.to_vec(),
        br#"{"error":{"code":"conflict","message":"x"}}"#.to_vec(),
    ]
}
