"""The rows, by subject. Those that change services for good come last."""

from table import ROWS

# Each import appends its rows to ROWS, so this is the order in which they run.
from . import view, sockets, addresses, groups
from . import names, records, libraries, systemd_resolved, bad_resolvers
from . import balancing, routing, changes

__all__ = ["ROWS", "view", "sockets", "addresses", "groups"]
__all__ += ["names", "records", "libraries", "systemd_resolved", "bad_resolvers"]
__all__ += ["balancing", "routing", "changes"]
