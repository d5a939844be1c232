"""Swarm's stored answers, and the differences that the manual lists."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from table import Row

DIRECTORY = Path(__file__).resolve().parent
PAGE = "docs/reference/swarm-differences.md"
TABLE_HEAD = "| behaviour | Swarm | netd | reason |"
SEPARATOR = " => "
RECORD = {
    "direct": "cargo xtask test --lane docker docker_behaviours::swarm",
    "ipv6": "cargo xtask test --lane host swarm",
    "balanced": "cargo xtask test --lane host swarm",
}


class Difference(NamedTuple):
    """A line of the manual's tables."""

    swarm: str
    # The answer of each data path: `ebpf` and `ipvs`.
    netd: dict[str, str]
    reason: str


def read_swarm(part: str) -> dict[str, str]:
    file = DIRECTORY / f"{part}.swarm"
    lines = file.read_text().splitlines() if file.exists() else []
    return dict(line.split(SEPARATOR) for line in lines if not line.startswith("#"))


def store_swarm(part: str, engine: str, observed: dict[str, str]) -> list[str]:
    """Stores Swarm's answers. Returns a fault for each one that replaces another, which a person must look at."""
    before = read_swarm(part)
    lines = [f"# Recorded from Swarm {engine} by: {RECORD[part]}"]
    lines += [title + SEPARATOR + answer for title, answer in observed.items()]
    (DIRECTORY / f"{part}.swarm").write_text("\n".join(lines) + "\n")

    changed = [title for title, answer in observed.items() if before.get(title, answer) != answer]
    return [f"{title}: Swarm's answer was '{before[title]}'; '{observed[title]}' is stored now" for title in changed]


def read_differences() -> dict[str, Difference]:
    """Reads the manual's tables that begin with TABLE_HEAD."""
    differences = {}
    for paragraph in (DIRECTORY.parent.parent / PAGE).read_text().split("\n\n"):
        if paragraph.startswith(TABLE_HEAD):
            for line in paragraph.splitlines()[2:]:
                title, swarm, netd, reason = (cell.strip() for cell in line.split("|")[1:-1])
                if title in differences:
                    raise ValueError(f"{title}: {PAGE} lists this twice")

                by_path = re.fullmatch("eBPF: (.*); IPVS: (.*)", netd)
                ebpf, ipvs = by_path.groups() if by_path else (netd, netd)
                differences[title] = Difference(swarm, {"ebpf": ebpf, "ipvs": ipvs}, reason)
    return differences


def faults_of_lists(rows: list[Row], swarm: dict[str, str], differences: dict[str, Difference]) -> Iterator[str]:
    """Yields what is wrong with the stored answers and the manual, whatever netd does."""
    titles = [row.title for row in rows]
    for row in rows:
        if titles.count(row.title) > 1:
            yield f"{row.title}: two rows have this title"
        if row.title not in swarm:
            yield f"{row.title}: Swarm's answer is missing; try: {RECORD[row.part]}"

    for title in sorted({*swarm, *differences} - {*titles}):
        yield f"{title}: no row has this title; record Swarm's answers again, and remove it from {PAGE}"

    for title, difference in differences.items():
        if difference.swarm != swarm.get(title):
            yield f"{title}: Swarm answered '{swarm.get(title)}', but {PAGE} says '{difference.swarm}'"
        if set(difference.netd.values()) == {difference.swarm}:
            yield f"{title}: this is no difference; remove it from {PAGE}"
        if not difference.reason:
            yield f"{title}: {PAGE} gives no reason"
