# repmgr with its default timings, with and without a fence, and a primary that is partitioned for longer than repmgr's timeout:
#   LABKIT_PG_BIN=/usr/lib/postgresql/15/bin labkit run managed-failover -f configs/experiments/managers_fence.yaml
manager: repmgr
presets: default,default-fenced
faults: primary-cut-off
modes: async
trials: 3
at_once: 2
think_s: 0.05
watch_s: 90
return_s: 5
