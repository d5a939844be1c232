//! Examples for the fuzz targets of netctl and netd-run.

pub(super) fn netctl_seeds() -> Vec<Vec<u8>> {
    let flags = [
        "--health http:80/up,interval=2s,retries=3",
        "--mount type=volume,src=a,dst=/b,\"volume-opt=o=a,b\",ro",
        "--mount type=tmpfs,dst=/t,tmpfs-size=1m,tmpfs-mode=1777 --mount /a:/b:ro",
        "--secret source=a,target=/b,uid=7,mode=0400",
        "-p published=80,target=81,mode=host -p [fd00::1]:90-92:80-82/udp",
        "--reserve-cpu 0.25 --limit-memory 1.5G --generic-resource gpu=2",
        "--constraint node.id==@2 --placement-pref spread=node.labels.a",
        "--update-max-failure-ratio 0.25 --update-delay 1m30s",
        "--ulimit nofile=1:-1 --host a:[fd00::1] -e A=1",
        "--sticky source-ip=10m --idle-timeout tcp=1h --allow-from 192.0.2.0/24",
        "--network a --alias a:b --ip 10.0.0.2,10.0.0.3 --vip auto",
        "--egress 192.0.2.7,2001:db8::7",
        "--allow-link-local 169.254.77.7,fd00:ec2::254",
    ];
    let others = [
        "service create --name=a -p 80:80 nginx:1 -g x",
        "service scale a=2 b=0",
        "stack deploy -c a.yml --only web --dry-run --detach=false shop",
        "stack rollback shop",
        "volume release shop_db /data --node @2 --source data",
        "service logs a --since 2016-12-31T23:59:60.5+01:00",
        "swarm join --token NETD1-a 192.0.2.1:2377",
        "network create -d overlay --subnet 10.0.0.0/24 a",
        "trace a.1 [fd00::1]:53/udp",
        "node label n1 a=b c-",
        "forward 15432:pg_db:5432 [::1]:8080:shop_web:80",
        "setup --email me@example.com root@n2",
        "--socket ssh://me@[fd00::1]:22/run/a.sock node ls -f role=worker",
        "node rm n2\n@2 instead of n2\n--force",
        "\u{feff}# why\r\nA=\"1\"\r\nBARE\r\n",
        "j\x1b[5~\x1bOA",
        r#"{"env":{"A":"password"},"message":"exit status 1: password at etcd://a:b@c/d?e"}"#,
    ];
    let creations = flags.map(|flags| format!("service create a {flags}").into_bytes());
    creations.into_iter().chain(others.map(Vec::from)).collect()
}

pub(super) fn runner_seeds() -> Vec<Vec<u8>> {
    let examples = [
        "kind: a.io/gpu\ndevices:\n- &a {name: 0}\n- <<: *a\n  name: all\n",
        r#"{"kind":"a.io/gpu","devices":[{"name":"0"}],"dns":["192.0.2.1"],"dns-opts":["ndots:2"]}"#,
        "dockremap:100000:65536\n999:1:2\n",
        "dockerd\0--dns\x00192.0.2.1\0--dns-search=a.example\0",
        "SIGQUIT",
        "sha256:aa\t1kB\t2 seconds\tcontainerd.io/gc.ref.content.0=sha256:bb,containerd.io/distribution.source.a.test=a",
        r#"{"db.1":10000,"db.2":99000}"#,
        "host:5000/a:1@sha256:ff failed to resolve: host:5000/a@sha256:ff: not found",
        r#"a.example/b {"serveraddress":"https://a.example/v1/"}"#,
        "\x02\0\0\0\0\0\0\x212024-02-29T12:00:00.000000001Z a\n",
        "2024-02-29T13:30:00.000000000+01:30 a\r\n",
        "HTTP/1.1 200 OK\r\n",
        "7 (a) b) S 1 7 7 0 -1 0 0 0 0 0 0 0 0 0 20 0 1 0 99 0",
        "nameserver 127.0.0.11\nsearch a.example\noptions ndots:0 edns0\n",
    ];
    let frames = [
        b"\0\0\0\x03tar\0\0\0\0",
        &model::api::archive_frame::END.to_be_bytes()[..],
        b"{\"ok\":\"00\"}\n",
    ];
    examples.map(Vec::from).into_iter().chain([frames.concat()]).collect()
}
