"""How labkit reads a stack's start-up scripts and pg_hba.conf."""

import pytest
from fixtures.manual_pages import ROOT

from labkit.clusters.providers.compose.entrypoints import CLONES, COMMAND, DEMOTES, EMPTIES, find_hazard_in_scripts
from labkit.clusters.providers.compose.replication_access import select_replication_lines


@pytest.mark.parametrize(
    ("script", "action"),
    [
        ("postgres -c wal_level=replica", None),
        ("rm -rf /pg/data/* && pg_basebackup -R -D /pg/data && postgres", EMPTIES),
        ('rm -rf "${PGDATA:?}"/*\r\n', EMPTIES),
        ("DIR=/pg\nfind $DIR -mindepth 1 -delete", EMPTIES),
        ('rm -f "$PGDATA/postmaster.pid" "$UNSET"; rm -rf /tmp/x', None),
        ("# rm -rf $PGDATA\npostgres", None),
        ("until pg_basebackup \\\n --pgdata=/pg/data; do sleep 1; done", CLONES),
        ("touch $PGDATA/standby.signal; postgres", DEMOTES),
        ('if [ ! -s "$PGDATA/PG_VERSION" ]; then rm -rf $PGDATA/*; pg_basebackup -R; fi; postgres', None),
        ('if [ ! -s "$PGDATA/PG_VERSION" ]; then pg_basebackup -R; fi; : > $PGDATA/standby.signal', DEMOTES),
        ('if [ -z "$(ls -A $PGDATA)" ]\nthen\n pg_basebackup -R\nfi', None),
        ("if [ ! -f $PGDATA/standby.signal ]; then rm -rf $PGDATA/*; fi", EMPTIES),
        ("if [ -d $PGDATA ]; then rm -rf $PGDATA; fi", EMPTIES),
        ("if test -f $PGDATA/PG_VERSION; then echo kept; else pg_basebackup -R; fi", None),
        ("[ -s $PGDATA/PG_VERSION ] || pg_basebackup -R", None),
        ('if [ "$ROLE" = replica ]; then rm -rf $PGDATA; fi', EMPTIES),
        ('if [ "$ROLE" != "replica" ]; then rm -rf $PGDATA; fi', None),
        ('if [ -n "$UNSET" ]; then rm -rf $PGDATA; fi', None),
        ('wipe() {\n  rm -rf "$1"\n}\nwipe $PGDATA', EMPTIES),
        ("rm -rf $PGDATA; exec patroni /etc/patroni.yml", None),
        ('. /env; if [ "$KIND" = replica ]; then rm -rf $PGDATA; fi', EMPTIES),
        ("if [ ! -s /elsewhere/PG_VERSION ]; then rm -rf $PGDATA; fi", EMPTIES),
        ("cd $PGDATA && rm -rf *", EMPTIES),
        ("case $1 in\nprimary)\nexec postgres ;;\n*) rm -rf $PGDATA ;;\nesac", EMPTIES),
        ("pg_isready || { echo down; exit 1; }; rm -rf $PGDATA", EMPTIES),
        ('t=$(mktemp -d); rm -rf "$t"; cd /tmp/x; rm -f *; echo "run pg_basebackup -R"', None),
        ("if [ -s $PGDATA/PG_VERSION ]; then exec postgres; fi; rm -rf $PGDATA", None),
        ("[ -s $PGDATA/PG_VERSION ] || { rm -rf $PGDATA/*; pg_basebackup -R; }; postgres", None),
        pytest.param((ROOT / "examples/own_stack/db/start.sh").read_text(), None, id="the example stack"),
    ],
)
def test_only_commands_that_a_restart_can_reach_are_hazards(script, action):
    scripts = {COMMAND: "sh\n/start.sh", "its script /start.sh": script}
    variables, files = {"PGDATA": "/pg/data", "ROLE": "replica"}, {"/pg/data", "/pg/data/PG_VERSION"}
    hazard = find_hazard_in_scripts(scripts, variables, "/pg/data", files.__contains__)
    assert (hazard and hazard.action) == action


def test_copied_hba_lines_allow_no_more_than_the_original():
    text = """\
local replication all trust\r
host all all all trust # replication
host "replication" all all trust
host\treplication  intruder all reject
hostssl app,replication "a  #b" 10.0.0.0 \\
255.0.0.0 md5 # comment
include more_rejections.conf
host replication all all trust
"""
    assert select_replication_lines(text) == [
        "host replication intruder all reject",
        'hostssl replication "a  #b" 10.0.0.0 255.0.0.0 md5',
    ]
