"""Stops all threads of a process with ptrace(2), except those whose names begin with one of the given prefixes.

Usage: freeze_threads.py PID [PREFIX...]. It prints "frozen", and ends with the process. Killing it thaws the threads.
"""

import ctypes
import os
import sys
import time

PTRACE_DETACH, PTRACE_SEIZE, PTRACE_INTERRUPT = 17, 0x4206, 0x4207
WAIT_FOR_ALL = 0x40000000

libc = ctypes.CDLL(None, use_errno=True)
libc.ptrace.argtypes = [ctypes.c_long] * 4
pid, spared = sys.argv[1], tuple(sys.argv[2:])


def read(thread, file):
    with open(f"/proc/{pid}/task/{thread}/{file}") as opened:
        return opened.read()


def freeze_while_asleep(thread):
    """A thread that is stopped at work may hold the allocator's lock, which would stop the spared threads too."""
    while True:
        before = read(thread, "syscall")
        if read(thread, "stat").rsplit(") ", 1)[1].startswith("S"):
            if libc.ptrace(PTRACE_SEIZE, thread, 0, 0) or libc.ptrace(PTRACE_INTERRUPT, thread, 0, 0):
                raise OSError(ctypes.get_errno(), f"cannot stop thread {thread}")
            os.waitpid(thread, WAIT_FOR_ALL)
            if read(thread, "syscall") == before:
                return
            libc.ptrace(PTRACE_DETACH, thread, 0, 0)
        time.sleep(0.002)


# A thread may start another one before it is stopped.
handled = set()
while threads := {int(name) for name in os.listdir(f"/proc/{pid}/task")} - handled:
    for thread in sorted(threads):
        try:
            if not read(thread, "comm").startswith(spared):
                freeze_while_asleep(thread)
        except OSError:
            if os.path.exists(f"/proc/{pid}/task/{thread}"):
                raise
    handled |= threads
print("frozen", flush=True)

# The process's parent sees its exit only after the tracer has collected the threads.
try:
    while True:
        os.waitpid(-1, WAIT_FOR_ALL)
except ChildProcessError:
    pass
