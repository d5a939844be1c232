"""Uses `netctl exec -it` on a terminal, as a person would. Argument: the task."""

import fcntl
import os
import signal
import struct
import subprocess
import sys
import termios

signal.alarm(50)
master, slave = os.openpty()
cooked = termios.tcgetattr(slave)


def resize(rows, columns):
    fcntl.ioctl(master, termios.TIOCSWINSZ, struct.pack("4H", rows, columns, 0, 0))


def start(script):
    command = ["netctl", "exec", "-it", sys.argv[1], "--", "sh", "-c", script]
    return subprocess.Popen(command, preexec_fn=lambda: os.login_tty(slave))


def expect(text):
    seen = b""
    while text not in seen:
        seen += os.read(master, 1)
        os.write(2, seen[-1:])


resize(31, 101)
client = start("trap 'exit 9' INT; echo $TERM >/dev/tty; read x; while :; do stty size; sleep 0.1; done")
expect(b"xterm")
assert not termios.tcgetattr(slave)[3] & (termios.ICANON | termios.ISIG)
os.write(master, b"\r")
expect(b"31 101")
resize(40, 300)
expect(b"40 300")
os.write(master, b"\x03")
assert client.wait() == 9
assert termios.tcgetattr(slave) == cooked

client = start("echo ready; cat")
expect(b"ready")
client.terminate()
assert client.wait() == 128 + signal.SIGTERM
assert termios.tcgetattr(slave) == cooked
