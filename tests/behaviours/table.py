"""The list of rows, and the words in which they answer."""

import errno
import socket
from collections import namedtuple

from places import TCP, UDP

Row = namedtuple("Row", "title observe part")
ROWS = []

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


def row(title, part="direct"):
    """Adds a function to the table. Rows run in the order of their definitions."""
    return lambda observe: ROWS.append(Row(title, observe, part))


def balanced_row(title):
    """Adds a row that uses a VIP or the ingress, for which Swarm needs IPVS."""
    return row(title, "balanced")


def ipv6_row(title):
    """Adds a row that uses an overlay with IPv6, whose subnet the lab's Swarm 28.5 fails to allocate."""
    return row(title, "ipv6")


def outcome(observe, *arguments):
    """Puts into words what a function returns or raises. A result that is no text or number counts as yes or no."""
    try:
        result = observe(*arguments)
    except TimeoutError:
        return NO_ANSWER
    except socket.herror:
        return "unknown address"
    except OSError as error:
        return ERRORS.get(error.errno) or errno.errorcode.get(error.errno) or str(error)

    if type(result) in (str, int):
        return str(result)
    return "yes" if result else "no"


def each(cases, observe):
    """Observes each value of a dictionary. Gives one answer if all agree, and else names the cases."""
    answers = {name: outcome(observe, case) for name, case in cases.items()}
    if len(set(answers.values())) == 1:
        return answers.popitem()[1]
    return ", ".join(f"{name} ({answer})" for name, answer in answers.items())


def tcp_and_udp(observe):
    return each({"TCP": TCP, "UDP": UDP}, observe)
