//! Tests of joining and admission.

use netd_agent::join_client::JoinError;
use netd_identity::connect_pinned;
use netd_rpc::{
    MAX_MESSAGE_TO_NODE, frame,
    message::{ToManager, ToNode},
};

use super::*;

#[tokio::test]
async fn a_good_token_lets_in() {
    let m = manager().await;
    let key = NodeKey::generate().unwrap();
    let j = join(&m.token(), m.addr, &key, &OFFER).await.unwrap();
    assert_eq!(j.credentials.node, NodeId(2));
    assert_eq!(j.credentials.role, Role::Worker);
    assert_eq!(j.credentials.gossip, m.backend.current_secrets().gossip.keys());
    assert_eq!(j.credentials.managers, [m.addr.to_string()]);
    assert_eq!(j.intent.nodes[&NodeId(2)].key, key.public());
    assert_eq!(j.seen, m.addr.ip());
    // The answer was lost, the node tries again: the same node.
    let again = join(&m.token(), m.addr, &key, &OFFER).await.unwrap();
    assert_eq!(again.credentials.node, NodeId(2));
    assert_eq!(m.backend.intent.borrow().nodes.len(), 2);
}

#[tokio::test]
async fn a_leader_that_was_not_reached_is_tried_again() {
    let m = manager().await;
    let w = worker(&m).await;
    w.to_manager.report(NodeReport {
        applied: 7,
        ..NodeReport::default()
    });
    wait_for_reports(&m, |all| all.contains_key(&w.id)).await;
    // The leader's host accepts the connection, but its daemon does not respond.
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    let id = NodeId(m.backend.next.fetch_add(1, Ordering::SeqCst));
    let secrets = m.backend.current_secrets();
    let leader = tokio::spawn(async move {
        drop(listener.accept().await.unwrap());
        manager_at(listener, id, secrets)
    });
    m.backend.change(|i| {
        i.nodes.insert(id, node(Role::Manager, &[9; 32], "l"));
    });
    m.backend.leader.send_replace(Leader::Other {
        node: id,
        addr: addr.to_string(),
    });
    let l = with_timeout(leader).await.unwrap();
    // Both managers have the same log.
    let key = l.backend.intent.borrow().nodes[&id].clone();
    m.backend.change(|i| drop(i.nodes.insert(id, key)));
    l.backend.intent.send_replace(m.backend.intent.borrow().clone());
    // The redirect to the leader is not repeated.
    wait_for_reports(&l, |all| all.contains_key(&w.id)).await;
}

#[tokio::test]
async fn wrong_tokens_are_refused_and_soon_not_looked_at() {
    let m = manager().await;
    let key = NodeKey::generate().unwrap();
    // With a wrong pin the secret is never sent, so the manager counts no failure.
    let mut token = m.token();
    token.pin[0] ^= 1;
    for _ in 0..10 {
        let e = join(&token, m.addr, &key, &OFFER).await.unwrap_err();
        assert!(
            matches!(&e, JoinError::Connect { why, .. } if why.contains("token")),
            "{e}"
        );
    }
    let mut token = m.token();
    token.secret[0] ^= 1;
    for _ in 0..netd_identity::TokenLimiter::PER_ADDRESS {
        let e = join(&token, m.addr, &key, &OFFER).await.unwrap_err();
        assert!(matches!(&e, JoinError::Refused(e) if e.code == Code::Forbidden), "{e}");
    }
    // The valid token is blocked too, so that a guesser cannot recognise it.
    let e = join(&m.token(), m.addr, &key, &OFFER).await.unwrap_err();
    assert!(
        matches!(&e, JoinError::Refused(e) if e.code == Code::Unavailable),
        "{e}"
    );
    assert_eq!(m.backend.intent.borrow().nodes.len(), 1);
}

#[tokio::test]
async fn nobody_there_is_said() {
    let l = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = l.local_addr().unwrap();
    drop(l);
    let token = ClusterSecrets::create("c").unwrap().token(Role::Worker).unwrap();
    let e = join(&token, addr, &NodeKey::generate().unwrap(), &OFFER)
        .await
        .unwrap_err();
    assert_eq!(ApiError::from(e).code, Code::Unavailable);
}

#[tokio::test]
async fn a_node_without_certificate_can_only_join() {
    let m = manager().await;
    let (mut s, _) = connect_pinned(m.addr, m.token().pin).await.unwrap();
    let hello = ToManager::Hello {
        edition: None,
        instance: 0,
        revision: 0,
        version: String::new(),
    };
    frame::write(&mut s, &hello).await.unwrap();
    assert!(frame::read::<ToNode>(&mut s, MAX_MESSAGE_TO_NODE).await.is_err());
}

#[tokio::test]
async fn garbage_and_huge_lengths_end_the_connection() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let m = manager().await;
    for bytes in [&b"GET / HTTP/1.1\r\n\r\n"[..], &[0xff; 64]] {
        let mut tcp = TcpStream::connect(m.addr).await.unwrap();
        tcp.write_all(bytes).await.unwrap();
        let mut rest = Vec::new();
        let _ = with_timeout(tcp.read_to_end(&mut rest)).await;
    }
    let (mut s, _) = connect_pinned(m.addr, m.token().pin).await.unwrap();
    s.write_all(&[0xff; 8]).await.unwrap();
    assert!(with_timeout(s.read_u8()).await.is_err());
}

#[tokio::test]
async fn a_member_of_an_older_release_is_told_how_to_upgrade() {
    let m = manager().await;
    let joined = join(&m.token(), m.addr, &NodeKey::generate().unwrap(), &OFFER).await;
    let node = joined.unwrap().credentials.node;
    let (ours, mut theirs) = tokio::io::duplex(4096);
    let served = with_timeout(session::serve(
        &m.dispatcher,
        ours,
        node,
        None,
        None,
        (0, None),
        "0.2.0".into(),
    ))
    .await;
    assert!(served.is_err());
    let answer = frame::read::<ToNode>(&mut theirs, MAX_MESSAGE_TO_NODE).await.unwrap();
    assert!(matches!(answer, ToNode::Refused(why) if why.hint.contains("skip no release")));
}
