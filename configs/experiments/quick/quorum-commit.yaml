# Fewer modes and shorter rounds, in less than a minute; its intervals are wide.
#   labkit run quorum-commit -f configs/experiments/quick/quorum-commit.yaml
modes: async,ANY 1
rounds: 3
block_s: 0.4
warmup_s: 0.1
