"""The rows, by subject. Those that change services for good come last."""

from . import view, sockets, addresses, groups, names, balancing, routing, changes
