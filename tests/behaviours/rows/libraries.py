"""Lookups through glibc and musl. musl asks for both families at once, and before 1.2.4 never uses TCP."""

from lookups import each_library, resolve_with
from scene import app, near, proxy, vpn
from table import Observation, row
from zones import DOMAIN, KNOWN_ADDRESS, KNOWN_ADDRESS6

BOTH_ADDRESSES = [KNOWN_ADDRESS, KNOWN_ADDRESS6]


@row("glibc and musl resolve a service")
def _() -> Observation:
    return each_library(lambda library: resolve_with(app, library, "near") == [near.address])


@row("glibc and musl get only the task's address for an alias that has an outside AAAA record")
def _() -> Observation:
    return each_library(lambda library: resolve_with(app, library, DOMAIN) == [proxy.address])


@row("glibc and musl get both addresses of an outside name through a CNAME")
def _() -> Observation:
    return each_library(lambda library: resolve_with(app, library, f"files.{DOMAIN}") == BOTH_ADDRESSES)


@row("glibc and musl resolve an outside name without a dot")
def _() -> Observation:
    return each_library(lambda library: resolve_with(app, library, "nas") == BOTH_ADDRESSES)


@row("glibc and musl with a search list resolve a service and a short outside name")
def _() -> Observation:
    def resolves_both(library: str) -> bool:
        return [resolve_with(vpn, library, name) for name in ("near", "wiki")] == [[near.address], BOTH_ADDRESSES]

    return each_library(resolves_both)


@row("glibc and musl look up an unknown name")
def _() -> Observation:
    return each_library(lambda library: bool(resolve_with(app, library, "nothing")))


@row("glibc looks up a name for which the host's resolver answers SERVFAIL")
def _() -> Observation:
    # musl would repeat its query for 5 s.
    return bool(resolve_with(app, "glibc", "broken.test"))


@row("glibc and musl get an IPv4 address of a name that has 60")
def _() -> Observation:
    return each_library(lambda library: KNOWN_ADDRESS in resolve_with(app, library, f"many-{library}.known.test"))
