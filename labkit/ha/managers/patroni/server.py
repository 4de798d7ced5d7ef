"""A server that Patroni starts, stops and promotes: to start it is to start its agent."""

from __future__ import annotations

from labkit.clusters.powers import StopMode
from labkit.clusters.providers.embedded.server import EmbeddedServer
from labkit.clusters.system.agents import Agent
from labkit.clusters.waiting import wait_until

_STARTED_S = 60.0


class PatroniServer(EmbeddedServer):
    """An embedded server whose agent is Patroni. What only measures or damages it is the same."""

    def __init__(self, server: EmbeddedServer, agent: Agent) -> None:
        super().__init__(server.state, server.binaries, server.account, server.settings)
        self.agent = agent

    def start(self) -> None:
        """Have Patroni start the server, as whatever it decides; a paused one is resumed.

        Raises ClusterError, WaitTimeout if there is no server process in time.
        """
        self.agent.resume()
        if self.running():
            super().start()
        self.agent.start_again()
        wait_until(self.running, _STARTED_S, "Patroni to start the server", _Named(self))

    def stop(self, mode: StopMode = "fast") -> None:
        """End Patroni and then the server: a running agent would start it again. Raises WaitTimeout."""
        self.agent.kill()
        super().stop(mode)

    def _configuration(self) -> list[str]:
        """Patroni writes a postgresql.conf into the data, which includes labkit's."""
        return ["-D", self.data]


class _Named:
    """For a timeout's message: the log of who was to start it."""

    def __init__(self, control: PatroniServer) -> None:
        self.name, self.control = control.state.name, control
