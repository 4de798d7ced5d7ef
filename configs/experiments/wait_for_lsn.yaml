# The cost of read-your-writes: WAIT FOR LSN compared with polling, remote_apply, an asynchronous replica, and
# the primary. Needs PostgreSQL 19. Change `delay_s` or `sessions`. About a minute.
#   labkit run read-consistency -f configs/experiments/wait_for_lsn.yaml
policies: primary-only,sticky-replica,token-wait,wait-for-lsn,remote-apply
scenarios: steady
# A separate cluster, because PostgreSQL 19 cannot use another version's data directory.
cluster: wait-for-lsn
# Every policy but the first reads from this one replica.
replicas: 1
apply_reads: own-replica
# So only synchronous_commit distinguishes remote-apply from the others, whose commits wait for no replica.
mode: FIRST 1
levels: local
# No observers: their number would differ between the policies.
observers: false
rounds: 8
block_s: 1
