//! Both ends of a forwarded connection, between real TCP sockets.

use tokio::{
    io::{DuplexStream, duplex, split},
    net::TcpListener,
    task::JoinHandle,
};

use super::*;

type Relay = JoinHandle<Result<(), RelayError>>;

/// Starts one end, and returns it with the peer of its TCP connection.
async fn start_end(end: End, stream: DuplexStream) -> (TcpStream, Relay) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let peer = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let (connection, _) = listener.accept().await.unwrap();
    let (reader, writer) = split(stream);
    (peer, tokio::spawn(relay(end, connection, reader, writer)))
}

/// Returns the client and the server, each with its relay.
async fn start_both() -> [(TcpStream, Relay); 2] {
    let (near, far) = duplex(1024);
    [start_end(End::Client, near).await, start_end(End::Task, far).await]
}

async fn read_all(connection: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut data = Vec::new();
    connection.read_to_end(&mut data).await?;
    Ok(data)
}

#[tokio::test]
async fn either_side_may_go_on_sending_after_the_other_has_closed() {
    for server_closes_first in [false, true] {
        let mut sides = start_both().await;
        if server_closes_first {
            sides.reverse();
        }
        let [(mut first, first_relay), (mut second, second_relay)] = sides;

        first.write_all(b"question").await.unwrap();
        first.shutdown().await.unwrap();
        assert_eq!(read_all(&mut second).await.unwrap(), b"question");

        let answer = vec![7; 1 << 20];
        let answering = async {
            second.write_all(&answer).await.unwrap();
            drop(second);
        };
        let (received, ()) = tokio::join!(read_all(&mut first), answering);
        assert!(received.unwrap() == answer);
        first_relay.await.unwrap().unwrap();
        second_relay.await.unwrap().unwrap();
    }
}

#[tokio::test]
async fn a_reset_follows_the_data_before_it() {
    let [(mut client, client_relay), (mut server, _)] = start_both().await;
    server.write_all(b"refused").await.unwrap();
    reset(server);

    let mut answer = Vec::new();
    let error = client.read_to_end(&mut answer).await.unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
    assert_eq!(answer, b"refused");
    assert!(matches!(client_relay.await.unwrap(), Err(RelayError::OtherEnd(_))));
}

#[tokio::test]
async fn a_broken_stream_resets_both_connections() {
    let [(mut client, client_relay), (mut server, task_relay)] = start_both().await;
    client.write_all(b"x").await.unwrap();
    server.read_u8().await.unwrap();

    task_relay.abort();
    for connection in [&mut client, &mut server] {
        let error = read_all(connection).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
    }
    assert!(matches!(client_relay.await.unwrap(), Err(RelayError::Stream(_))));
}
