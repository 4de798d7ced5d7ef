# A sample of managed-failover for data/sample: every manager, repmgr with and without a fence, primaries that are lost
# and primaries that are partitioned. With LABKIT_PG_BIN=/usr/lib/postgresql/15/bin all of them run one version.
presets: fastest,fastest-fenced
faults: postgres-killed,node-killed,host-silent,primary-cut-off
trials: 1
at_once: 2
think_s: 0.05
watch_s: 30
return_s: 30
