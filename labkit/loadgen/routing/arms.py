"""The arms of read experiments: which nodes serve reads, over how many connections. Imports no database driver."""

from dataclasses import dataclass, replace
from typing import Literal

from labkit._internal import names


@dataclass(frozen=True, eq=False)
class Arm(str):
    """A set of nodes that serve reads: optionally the primary, plus a number of replicas or `all` of them.

    The requested connections are divided among the arm's nodes. With `more_connections`, the requested number is first
    multiplied by the cluster's replica count, as if each replica had its own pool of that size.

    An arm is also a `str` that equals its name.
    """

    name: str
    primary: bool
    replicas: int | Literal["all"]
    more_connections: bool = False

    def __new__(cls, name: str, *_: object, **__: object) -> Arm:
        return super().__new__(cls, name)

    @property
    def min_replicas(self) -> int:
        """The fewest replicas that a cluster needs for this arm. It is 0 if the arm reads from all nodes."""
        if self.more_connections:
            return 2  # With only one replica, this arm would get no more connections than the others.
        if self.replicas == "all":
            return 0 if self.primary else 1
        return self.replicas

    def rename_for_policy(self, policy: names.Policy) -> Arm:
        """Return this arm with the name that a run under `policy` records."""
        return replace(self, name=names.name_arm_under_policy(self.name, policy))

    def count_nodes(self, replicas: int) -> int:
        """Return how many nodes serve reads in a cluster with `replicas` replicas."""
        return self.primary + (replicas if self.replicas == "all" else self.replicas)

    def count_connections(self, requested: int, replicas: int) -> int:
        """Return the arm's total connection count, given the requested count and the cluster's replica count."""
        return requested * replicas if self.more_connections else requested


PRIMARY_ONLY = Arm(names.PRIMARY_ONLY, primary=True, replicas=0)
REPLICAS = Arm(names.REPLICAS, primary=False, replicas="all")
PRIMARY_ONLY_MORE = Arm(names.PRIMARY_ONLY_MORE_CONNECTIONS, primary=True, replicas=0, more_connections=True)
REPLICAS_MORE = Arm(names.REPLICAS_MORE_CONNECTIONS, primary=False, replicas="all", more_connections=True)
ALL_NODES = Arm(names.ALL_NODES, primary=True, replicas="all")


def make_first_replicas_arm(count: int) -> Arm:
    """Return the arm that reads from the first `count` replicas."""
    return Arm(names.replica_count_arm_name(count), primary=False, replicas=count)
