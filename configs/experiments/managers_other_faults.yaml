# How each manager reacts to faults in which nothing dies, or only a part of the manager does:
#   LABKIT_PG_BIN=/usr/lib/postgresql/15/bin labkit run managed-failover -f configs/experiments/managers_other_faults.yaml
manager: patroni
presets: fastest
faults: agent-killed,agent-paused,store-gone,replica-cut-off,slow-link,lossy-link
modes: async,ANY 1
trials: 3
at_once: 3
think_s: 0.05
