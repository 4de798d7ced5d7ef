"""Configurations for versions of balancers that tests cannot start."""

import pytest

from labkit.loadgen.routing.balancers.spec import READ, BalancerConfig, FrontendEndpoint, UpstreamNode
from labkit.loadgen.routing.balancers.supported import BALANCERS


@pytest.mark.parametrize(("version", "setting"), [("4.3.5", "socket_dir"), ("4.6.1", "unix_socket_directories")])
def test_pgpool_socket_setting_name_matches_the_pgpool_version(tmp_path, version, setting):
    login = {"dbname": "labkit", "user": "somebody"}
    node = UpstreamNode(
        name="pg1", host="h", port=1, private_host="h", application_name="pg1", is_replica=False, app=login, admin=login
    )
    plan = BalancerConfig(
        version=version,
        mode="session",
        host="h",
        endpoints=[FrontendEndpoint(READ, 2, "/read")],
        nodes=[node],
        health={},
        connections=1,
        max_lag_bytes=None,
        folder=tmp_path,
        run_admin_statements=list,
    )
    (program,) = BALANCERS["pgpool"].build_processes(plan)
    named = {line.split(" = ")[0] for line in program.files["pgpool.conf"].splitlines()}
    assert named & {"socket_dir", "unix_socket_directories"} == {setting}
