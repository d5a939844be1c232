"""Runs the rows on a lab's switch. The lab has a cluster, and a probe on each host. README.md has the commands.

    compare.py swarm PART[,PART]                  stores Swarm's answers
    compare.py containers|processes ebpf|ipvs     compares netd with them
"""

import os
import sys
import time
from collections.abc import Iterator

import answers
import scene
from places import CurrentRow
from rows import ROWS
from table import NO_ANSWER, Row, outcome

# Seconds to wait for a packet. The short time applies where none is expected, so a busy machine fails no row.
LONG_TIMEOUT = 6
SHORT_TIMEOUT = 1


def observe(row: Row, expected: str | None = None) -> str:
    CurrentRow.timeout = SHORT_TIMEOUT if expected == NO_ANSWER else LONG_TIMEOUT
    start = time.monotonic()
    with CurrentRow.cleanup:
        answer = outcome(row.observe)
    print(f"{time.monotonic() - start:4.1f} s  {row.title}{answers.SEPARATOR}{answer}", flush=True)
    return answer


def record_swarm(part: str) -> list[str]:
    with CurrentRow.cleanup:
        scene.start_services([part])

    observed = {row.title: observe(row) for row in ROWS if row.part == part}
    engine = scene.n1.shell("docker version --format '{{.Server.Version}}'")
    return answers.store_swarm(part, engine, observed)


def compare_netd(runtime: scene.Runtime, data_path: str) -> Iterator[str]:
    """Runs the rows on netd, and yields the faults."""
    swarm = {title: answer for part in scene.SERVICES for title, answer in answers.read_swarm(part).items()}
    differences = answers.read_differences()
    yield from answers.faults_of_lists(ROWS, swarm, differences)

    chosen = [row for row in ROWS if os.environ.get("NETD_LAB_BEHAVIOURS", "") in row.title]
    if not chosen:
        yield "no row's title contains NETD_LAB_BEHAVIOURS"
        return

    scene.prepare_hosts(runtime)
    with CurrentRow.cleanup:
        scene.start_services(sorted({row.part for row in chosen}))

    differing = 0
    for row in chosen:
        on_swarm = swarm.get(row.title)
        listed = differences.get(row.title)
        expected = listed.netd[data_path] if listed else on_swarm
        answer = observe(row, expected)
        differing += answer != on_swarm

        if answer != expected and listed:
            yield f"{row.title}: netd answers '{answer}', but {answers.PAGE} says '{expected}'"
        elif answer != expected:
            yield f"{row.title}: netd answers '{answer}', Swarm '{on_swarm}'; fix it, or list it in {answers.PAGE}"

    print(f"{differing} of {len(chosen)} rows differ from Swarm on {data_path}")


def find_faults(arguments: list[str]) -> Iterator[str]:
    match arguments:
        case ["swarm", parts]:
            scene.prepare_hosts(scene.Containers("/run/docker.sock"))
            for part in parts.split(","):
                yield from record_swarm(part)
        case ["containers", data_path]:
            yield from compare_netd(scene.Containers("/run/netd/docker.sock"), data_path)
        case ["processes", data_path]:
            yield from compare_netd(scene.Processes(), data_path)
        case _:
            sys.exit(__doc__)


def main() -> None:
    faults = []
    try:
        for fault in find_faults(sys.argv[1:]):
            faults.append(fault)
    finally:
        # If the lab fails, the faults of the earlier rows may tell why.
        for fault in faults:
            print(f"FAILED: {fault}")
    sys.exit(1 if faults else 0)


if __name__ == "__main__":
    main()
