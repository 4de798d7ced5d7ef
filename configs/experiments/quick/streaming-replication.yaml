# Every step in less than a minute, with fewer commits.
#   labkit run streaming-replication -f configs/experiments/quick/streaming-replication.yaml
commits: 60
write_load_s: 2
slot_keep_mb: 32
