"""A server that repmgr starts as well, when a node rejoins or changes its role."""

from __future__ import annotations

import shlex

from labkit.clusters.providers.embedded.server import EmbeddedServer


class SharedServer(EmbeddedServer):
    """An embedded server, and a script that starts it the same way."""

    can_move = False

    def script(self) -> str:
        """For a shell: it starts the server with labkit's settings, on its port, with its log, and waits for it."""
        _, _, data, *options = self._command()
        command = [str(self.binaries / "pg_ctl"), "start", f"--pgdata={data}", f"--log={self.state.log}", "--wait"]
        command.append(f"--options={shlex.join(options)}")
        return f"#!/bin/sh\ncd {shlex.quote(str(self.state.folder))}\nexec {shlex.join(command)}\n"

    def share_log(self) -> None:
        """Let the servers' user write to the log, which the lab's own user created."""
        self._own(self.state.log)

    def prepare(self) -> None:
        """Remove what a crash left behind, so that it does not keep the server from starting."""
        self._clear_remains()
        self.write_settings()
