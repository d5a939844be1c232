//! Fuzz targets for messages on the managers' port.

use std::ops::Range;

use cluster::testing::example_intent;
use futures_util::FutureExt;
use model::{
    ApiError, EndpointId, Intent, NodeId,
    api::{TaskState, TaskStatus},
    intent::IntentDelta,
};
use netd_identity::{Csr, NodeKey, PeerId, verify_ignoring_expiry};
use netd_rpc::{
    MAX_JOIN, MAX_MESSAGE_TO_MANAGER, MAX_MESSAGE_TO_NODE, frame,
    message::{
        JoinAnswer, JoinRequest, ListAnswer, ManagerReply, ManagerRequest, NodeAnswer, NodeReport, Opening,
        ReturnRequest, ToManager, ToNode,
    },
    report_changes::{ReportReceiver, ReportSender},
};
use serde::{Serialize, de::DeserializeOwned};

use super::{armor::pem, node_state::derive_node_state};

/// Reads the next message from memory.
fn next<T: DeserializeOwned>(octets: &mut &[u8], max: usize) -> Option<T> {
    frame::read(octets, max).now_or_never()?.ok()
}

fn frames<T: Serialize>(all: &[T]) -> Vec<Vec<u8>> {
    let mut out: Vec<Vec<u8>> = all.iter().filter_map(|m| frame::encode(m).ok()).collect();
    out.push(out.concat());
    out
}

/// Messages from a client without a certificate.
pub(crate) fn stranger(mut octets: &[u8]) {
    match next::<Opening>(&mut octets, MAX_JOIN) {
        Some(Opening::Join(r)) => drop(Csr::parse(&r.csr)),
        Some(Opening::Return(r)) => {
            let _ = Csr::parse(&r.csr);
            let _ = verify_ignoring_expiry(&r.certificate, std::iter::once(r.certificate.as_str()));
        }
        Some(Opening::List(_)) | None => {}
    }
}

pub(crate) fn stranger_seeds() -> Vec<Vec<u8>> {
    let csr = NodeKey::generate().and_then(|k| k.csr("host1")).unwrap_or_default();
    let all = [
        Opening::Join(JoinRequest {
            behind_nat: false,
            version: None,
            secret: vec![7; 16],
            csr: csr.clone(),
            hostname: "host1".into(),
            rpc: Some("198.18.0.1:2377".into()),
            availability: model::intent::Availability::Active,
        }),
        Opening::Return(ReturnRequest {
            certificate: pem("CERTIFICATE", &[0x30, 3, 2, 1, 1]),
            csr,
            proof: vec![1; 64],
        }),
        Opening::List(vec![7; 16]),
    ];
    frames(&all)
}

/// A node's stream.
pub(crate) fn node(mut octets: &[u8]) {
    let mut reports = ReportReceiver::default();
    while let Some(m) = next::<ToManager>(&mut octets, MAX_MESSAGE_TO_MANAGER) {
        match m {
            ToManager::Request {
                request: ManagerRequest::Renew { csr },
                ..
            } => drop(Csr::parse(&csr)),
            ToManager::Report(report) => drop(reports.receive(*report)),
            ToManager::ReportChanges(changes) => drop(reports.receive_changes(*changes)),
            _ => {}
        }
    }
}

/// A complete report, and then the changes with which tasks start and end.
fn changing_reports() -> Vec<ToManager> {
    let Ok(service) = "web".parse() else {
        return Vec::new();
    };

    let mut sender = ReportSender::default();
    let message = |slots: Range<u32>| {
        let tasks = slots.map(|slot| (EndpointId::task(&service, slot), TaskStatus::of(TaskState::Running)));
        let report = NodeReport {
            tasks: tasks.collect(),
            ..NodeReport::default()
        };
        sender.message(report)
    };
    Vec::from([1..3, 1..4, 2..4].map(message))
}

pub(crate) fn node_seeds() -> Vec<Vec<u8>> {
    let vni = model::Vni::try_from(4096).ok();
    let mut all = vec![
        ToManager::Hello {
            edition: None,
            instance: 0,
            revision: 7,
            version: "0.1.0".into(),
        },
        ToManager::Report(Box::new(NodeReport {
            applied: 7,
            problems: vec!["one".into()],
            held: [(NodeId(2), 9)].into(),
            ..NodeReport::default()
        })),
        ToManager::Answer {
            id: 1,
            answer: NodeAnswer::Taken {
                owner: "nginx".into(),
                program: None,
                by_neighbour: None,
            },
        },
        ToManager::Request {
            id: 2,
            request: ManagerRequest::Renew { csr: "x".into() },
        },
        ToManager::Request {
            id: 3,
            request: ManagerRequest::Query {
                path: "/v1/nodes".into(),
            },
        },
        ToManager::Raft { from: 1, to: 2 },
        ToManager::Ping,
    ];
    all.extend(vni.map(|vni| ToManager::Request {
        id: 4,
        request: ManagerRequest::NeedBlock { vni },
    }));
    all.extend(vni.map(|vni| ToManager::Request {
        id: 5,
        request: ManagerRequest::Addresses {
            vni,
            request: cluster::addresses::AddressRequest::Return([(9, 40)].into()),
        },
    }));
    all.extend(changing_reports());
    frames(&all)
}

/// A manager's stream, and its replies to join and list requests.
pub(crate) fn manager(octets: &[u8]) {
    let mut from = octets;
    let mut intent = Intent::default();
    while let Some(m) = next::<ToNode>(&mut from, MAX_MESSAGE_TO_NODE) {
        match m {
            ToNode::Delta(delta) if intent.apply((*delta).clone()) => derive_node_state(&intent),
            ToNode::Reply {
                reply: Ok(ManagerReply::Certificate(issued)),
                ..
            } => drop(PeerId::of_pem(&issued.certificate)),
            _ => {}
        }
    }
    let _ = next::<Result<JoinAnswer, ApiError>>(&mut { octets }, MAX_JOIN);
    let _ = next::<Result<ListAnswer, ApiError>>(&mut { octets }, MAX_JOIN);
}

pub(crate) fn manager_seeds() -> Vec<Vec<u8>> {
    let whole = example_intent();
    let first: IntentDelta = Intent::default().delta_to(&whole);
    let mut later = whole.clone();
    later.revision += 1;
    later.services.clear();
    let all = [
        ToNode::Welcome { keys: Vec::new() },
        ToNode::Delta(Box::new(first)),
        ToNode::Delta(Box::new(whole.delta_to(&later))),
        ToNode::Held { version: 3 },
        ToNode::CompactDelta(Box::new(netd_rpc::CompactDelta::between(
            &Default::default(),
            &cluster::testing::example_intent(),
        ))),
        ToNode::Leader {
            node: NodeId(2),
            addr: "198.18.0.2:2377".into(),
        },
        ToNode::Refused(ApiError::new(model::Code::Forbidden, "no", "")),
        ToNode::Ping,
    ];
    let mut out = frames(&all);
    out.extend(frames(&[Ok::<_, ApiError>(ListAnswer {
        cluster: "c1".into(),
        managers: vec!["198.18.0.1:2377".into()],
    })]));
    out
}
