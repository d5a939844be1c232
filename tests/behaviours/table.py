"""The list of rows, and the words in which they answer."""

import errno
import socket
from collections.abc import Callable, Mapping
from functools import partial
from typing import NamedTuple, TypeVar

from places import TCP, UDP, LabError, Reply

# What a row returns. A text or number is the answer itself, a truth value is `yes` or `no`, and a reply is `yes`.
Observation = str | int | bool | Reply
Observer = Callable[[], Observation]
Case = TypeVar("Case")


class Row(NamedTuple):
    title: str
    observe: Observer
    # `direct`, `balanced` or `ipv6`. Selects the services that run, and the file with Swarm's answer.
    part: str


ROWS: list[Row] = []

# From netdb.h.
HOST_NOT_FOUND = 1

NO_ANSWER = "no answer"
ERRORS = {
    errno.ECONNREFUSED: "refused",
    errno.ECONNRESET: "reset",
    errno.EHOSTUNREACH: "host unreachable",
    errno.ENETUNREACH: "network unreachable",
    socket.EAI_AGAIN: "temporary failure",
    socket.EAI_NODATA: "no address",
    socket.EAI_NONAME: "unknown name",
}


def row(title: str, part: str = "direct") -> Callable[[Observer], None]:
    """Adds a function to the table. Rows run in the order of their definitions."""
    return lambda observe: ROWS.append(Row(title, observe, part))


def balanced_row(title: str) -> Callable[[Observer], None]:
    """Adds a row that uses a VIP or the ingress, for which Swarm needs IPVS."""
    return row(title, "balanced")


def ipv6_row(title: str) -> Callable[[Observer], None]:
    """Adds a row that uses an overlay with IPv6, whose subnet the lab's Swarm 28.5 fails to allocate."""
    return row(title, "ipv6")


def outcome(observe: Observer) -> str:
    """Puts into words what a function returns, or the error of its socket."""
    try:
        result = observe()
    except TimeoutError:
        return NO_ANSWER
    except socket.herror as error:
        return "unknown address" if error.errno == HOST_NOT_FOUND else str(error)
    except OSError as error:
        number = error.errno or 0
        return ERRORS.get(number) or errno.errorcode.get(number) or str(error)

    if result is True or isinstance(result, Reply):
        return "yes"
    if result is False:
        return "no"
    if isinstance(result, (str, int)):
        return str(result)
    raise LabError(f"a row has returned {result!r}, which is not an Observation")


def each(cases: Mapping[str, Case], observe: Callable[[Case], Observation]) -> str:
    """Observes each value of a dictionary. Gives one answer if all agree, and else names the cases."""
    answers = {name: outcome(partial(observe, case)) for name, case in cases.items()}
    if len(set(answers.values())) == 1:
        return answers.popitem()[1]
    return ", ".join(f"{name} ({answer})" for name, answer in answers.items())


def tcp_and_udp(observe: Callable[[int], Observation]) -> str:
    return each({"TCP": TCP, "UDP": UDP}, observe)
