"""Both ends of the connections in this story.

serve PORT               answers TCP and UDP, and prints the text of each datagram
tcp FROM TO PORT BYTES   sends and receives BYTES, and prints the segment size of both ends
udp FROM TO PORT TEXT    waits for the answer to a datagram
send FROM TO PORT TEXT   sends a datagram without waiting
hold FROM TO PORT        keeps a connection open

FROM is an address or `any`.
"""
import socket
import sys
import threading
import time


def segment_size(stream: socket.socket) -> int:
    return stream.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG)


def echo_stream(stream: socket.socket) -> None:
    with stream:
        stream.sendall(b"%5d" % segment_size(stream))
        stream.sendall(stream.makefile("rb").read())


def echo_datagrams(server: socket.socket) -> None:
    while True:
        # The ancillary data makes the answer leave from the address that was asked.
        text, destination, _, client = server.recvmsg(100, 100)
        print(text.decode(), flush=True)
        server.sendmsg([text], destination, 0, client)


def serve(port: int) -> None:
    datagrams = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
    datagrams.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
    datagrams.bind(("::", port))
    threading.Thread(target=echo_datagrams, args=[datagrams]).start()

    listener = socket.create_server(("::", port), family=socket.AF_INET6, dualstack_ipv6=True)
    print("ready", flush=True)
    while True:
        threading.Thread(target=echo_stream, args=[listener.accept()[0]]).start()


def call(verb: str, source: str, to: str, port: str, argument: str = "") -> None:
    is_udp = verb in ("udp", "send")
    client = socket.socket(socket.AF_INET6 if ":" in to else socket.AF_INET, socket.SOCK_DGRAM if is_udp else socket.SOCK_STREAM)
    client.settimeout(10)
    if source != "any":
        client.bind((source, 0))
    client.connect((to, int(port)))

    if is_udp:
        client.send(argument.encode())
        assert verb == "send" or client.recv(100) == argument.encode()
    elif verb == "hold":
        print("ready", flush=True)
        time.sleep(600)
    else:
        # Read before the transfer, in which an ICMP error could lower it.
        own_size = segment_size(client)
        client.sendall(bytes(int(argument)))
        client.shutdown(socket.SHUT_WR)
        answer = client.makefile("rb").read()
        assert len(answer) == 5 + int(argument)
        print(own_size, int(answer[:5]))


if sys.argv[1] == "serve":
    serve(int(sys.argv[2]))
else:
    call(*sys.argv[1:])
