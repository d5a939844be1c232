//! Tests with real sockets and namespaces; they need root. A "host" namespace runs the server and a fake resolver, and
//! task namespaces send the queries.

mod forwarding;
mod serving;

use dns::{NameTable, View};
use std::{
    fs,
    io::{Read, Write},
    net::{SocketAddr, TcpStream, UdpSocket},
    sync::{
        Mutex,
        atomic::{AtomicU32, Ordering::SeqCst},
    },
    time::{Duration, Instant},
};

use hickory_proto::{
    op::{Edns, Message, MessageType, OpCode, Query, ResponseCode},
    rr::{Name, RData, Record, RecordType, rdata::A},
    serialize::binary::BinDecodable,
};
use kernel::netns;
use model::{
    EndpointRow, EndpointState, Intent, Vni,
    intent::{Network, Service, Vip},
    spec::ServiceSpec,
};

use kernel::netns::run_in;

use super::*;

/// Prefix of test directories, followed by the process id and a number.
const LABS: &str = "/run/netd-test-dns-";

/// A directory of namespaces, removed on drop.
struct Lab(PathBuf);

impl Lab {
    fn new() -> Self {
        assert!(
            nix::unistd::geteuid().is_root(),
            "this test needs root; try: sudo -E cargo test"
        );
        Self::sweep();
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let path = PathBuf::from(format!("{LABS}{}-{}", std::process::id(), NEXT.fetch_add(1, SeqCst)));
        fs::create_dir_all(&path).unwrap();
        Lab(path)
    }
    /// Removes the leftovers of killed runs.
    fn sweep() {
        for entry in fs::read_dir("/run").into_iter().flatten().flatten() {
            let path = entry.path();
            let owner = path
                .to_str()
                .and_then(|p| p.strip_prefix(LABS))
                .and_then(|p| p.split('-').next());
            if owner.is_some_and(|pid| !Path::new("/proc").join(pid).exists()) {
                drop(Lab(path));
            }
        }
    }
    fn netns(&self, name: &str) -> PathBuf {
        let path = self.0.join(name);
        netns::create(&path).unwrap();
        path
    }
    fn file(&self, name: &str, text: &str) -> PathBuf {
        let path = self.0.join(name);
        fs::write(&path, text).unwrap();
        path
    }
    /// Runs `f` on a runtime whose only thread is in the host's namespace.
    fn host<T: Send, F: Future<Output = T>>(&self, f: impl FnOnce() -> F + Send) -> T {
        let host = Netns::open(&self.netns("host")).unwrap();
        run_in(&host, || {
            tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .unwrap()
                .block_on(f())
        })
        .unwrap()
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        for entry in fs::read_dir(&self.0).into_iter().flatten().flatten() {
            if netns::remove(&entry.path()).is_err() {
                let _ = fs::remove_file(entry.path());
            }
        }
        let _ = fs::remove_dir(&self.0);
    }
}

const APP: u32 = 4096;
const SECRET: u32 = 4097;

fn view(networks: &[u32]) -> View {
    View {
        is_shut_in: false,
        has_way_out: false,
        networks: networks.iter().map(|n| Vni::try_from(*n).unwrap()).collect(),
    }
}

/// Service `web` on app, with this many endpoints; network secret is internal.
fn table(endpoints: u8) -> Arc<NameTable> {
    let mut i = Intent::default();
    for (name, vni, subnet, internal) in [
        ("app", APP, "10.77.0.0/16", false),
        ("secret", SECRET, "10.78.0.0/16", true),
    ] {
        let network = Network {
            vni: Vni::try_from(vni).unwrap(),
            subnet: subnet.parse().unwrap(),
            subnet6: None,
            further_subnets: Vec::new(),
            internal,
            mtu: None,
        };
        i.networks.insert(name.parse().unwrap(), network);
    }
    let vip = Vip {
        v4: "10.77.0.2".parse().unwrap(),
        v6: None,
    };
    let service = Service {
        index: 1,
        spec: ServiceSpec {
            networks: vec!["app".parse().unwrap()],
            ..ServiceSpec::default()
        },
        vips: BTreeMap::from([("app".parse().unwrap(), vip)]),
        ..Service::default()
    };
    i.services.insert("web".parse().unwrap(), service);
    let rows: Vec<EndpointRow> = (1..=endpoints)
        .map(|n| EndpointRow {
            vni: Vni::try_from(APP).unwrap(),
            v4: Some([10, 77, 1, n].into()),
            v6: None,
            mac: model::Mac([2, 0, 0, 0, 0, n]),
            service: Some("web".parse().unwrap()),
            slot: Some(n.into()),
            state: EndpointState::Ready,
            listening: vec![],
            ipv4_only: false,
            ipv4_ports: Default::default(),
            awaits_ack: false,
            probe_key: None,
            namespace_fault: None,
            unlisted_ports: Vec::new(),
            has_bound_target: false,
            is_beside_gateway: false,
            has_served: false,
            extras: Default::default(),
        })
        .collect();
    Arc::new(NameTable::new(&i, &rows))
}

fn question(name: &str, id: u16, size: u16) -> Vec<u8> {
    let mut m = Message::new(id, MessageType::Query, OpCode::Query);
    m.metadata.recursion_desired = true;
    m.add_query(Query::query(Name::from_ascii(name).unwrap(), RecordType::A));
    let mut edns = Edns::new();
    edns.set_max_payload(size);
    m.edns = Some(edns);
    m.to_vec().unwrap()
}

/// A reply in short: the data, else the code.
fn short(message: &[u8]) -> String {
    let m = Message::from_bytes(message).unwrap();
    let data: Vec<String> = m.answers.iter().map(|r| r.data.to_string()).collect();
    if data.is_empty() {
        format!("{:?}", m.metadata.response_code)
    } else {
        data.join(" ")
    }
}

/// Does something blocking inside a namespace.
async fn inside<T: Send + 'static>(path: &Path, f: impl FnOnce() -> T + Send + 'static) -> T {
    let netns = Netns::open(path).unwrap();
    tokio::task::spawn_blocking(move || run_in(&netns, f).unwrap())
        .await
        .unwrap()
}

fn exchange(query: &[u8], at: SocketAddr) -> io::Result<Vec<u8>> {
    let socket = UdpSocket::bind("0.0.0.0:0")?;
    socket.set_read_timeout(Some(Duration::from_secs(10)))?;
    socket.connect(at)?;
    socket.send(query)?;
    let mut out = vec![0; 65535];
    let n = socket.recv(&mut out)?;
    out.truncate(n);
    assert_eq!(out[..2], query[..2], "its id");
    Ok(out)
}

async fn udp(path: &Path, name: &str) -> String {
    let query = question(name, 7, 1232);
    inside(path, move || {
        exchange(&query, (ADDRESS, 53).into()).map_or_else(|e| e.kind().to_string(), |m| short(&m))
    })
    .await
}

fn connect() -> io::Result<TcpStream> {
    let stream = TcpStream::connect((ADDRESS, 53))?;
    stream.set_read_timeout(Some(Duration::from_secs(20)))?;
    Ok(stream)
}

/// Sends all queries on one connection, and returns the replies in the order of the queries.
async fn tcp(path: &Path, names: &[&str]) -> Vec<String> {
    let mut replies = tcp_by_arrival(path, names).await;
    replies.sort();
    replies.into_iter().map(|(_, reply)| reply).collect()
}

/// Like [`tcp`], but returns the replies as they arrive, each with the index of its query.
async fn tcp_by_arrival(path: &Path, names: &[&str]) -> Vec<(u8, String)> {
    let queries: Vec<Vec<u8>> = (0..).zip(names).map(|(id, name)| question(name, id, 1232)).collect();
    inside(path, move || {
        let mut stream = connect().unwrap();
        for q in &queries {
            stream.write_all(&(q.len() as u16).to_be_bytes()).unwrap();
            stream.write_all(q).unwrap();
        }
        let mut read = || {
            let mut len = [0; 2];
            stream.read_exact(&mut len).unwrap();
            let mut message = vec![0; u16::from_be_bytes(len).into()];
            stream.read_exact(&mut message).unwrap();
            (message[1], short(&message))
        };
        queries.iter().map(|_| read()).collect()
    })
    .await
}

fn server(resolv_conf: PathBuf) -> (DnsServer, watch::Sender<Arc<NameTable>>) {
    let (send, receive) = watch::channel(table(2));
    let config = ForwardConfig {
        resolv_conf,
        retry_timeout: Duration::from_secs(1),
        ..ForwardConfig::default()
    };
    (DnsServer::new(receive, config), send)
}

fn wanted(all: &[(&Path, &[u32])]) -> BTreeMap<EndpointNs, View> {
    all.iter()
        .map(|(path, networks)| (EndpointNs::new(*path), view(networks)))
        .collect()
}
